volumes:
  a: {type: storage/memory}
  a: {type: storage/memory}
