volumes:
  a:
    type: storage/posix
    type: storage/memory
