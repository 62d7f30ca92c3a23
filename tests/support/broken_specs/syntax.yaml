volumes:
  a: {type: storage/memory
  b: {type: storage/memory}
