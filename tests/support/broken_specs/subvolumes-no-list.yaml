volumes:
  a: {type: storage/memory}
  top:
    type: debug/trace
    subvolumes: a
