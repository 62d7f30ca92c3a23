volumes:
  a: &brick {type: storage/memory}
  b: *brick
