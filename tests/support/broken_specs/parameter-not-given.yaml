volumes:
  a:
    type: storage/posix
    options: {directory: "${dir}/a"}
