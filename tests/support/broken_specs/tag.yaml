volumes:
  a:
    type: storage/posix
    options: {directory: !!python/name:os.getcwd ""}
