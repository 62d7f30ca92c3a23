volumes:
  a:
    type: storage/posix
    options: {directory: [[[[[[[[[[[[[[[[[[[[]]]]]]]]]]]]]]]]]]]]}
