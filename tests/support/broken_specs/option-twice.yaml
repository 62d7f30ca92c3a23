volumes:
  a:
    type: storage/posix
    options: {directory: /srv/a, directory: /srv/b}
