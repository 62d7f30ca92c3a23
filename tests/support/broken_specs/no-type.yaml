volumes:
  a:
    options: {directory: /srv/a}
