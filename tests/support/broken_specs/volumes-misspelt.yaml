volume:
  a: {type: storage/memory}
