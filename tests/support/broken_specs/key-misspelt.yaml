volumes:
  a:
    type: storage/posix
    option: {directory: /srv/a}
