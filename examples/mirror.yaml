# A mirror of two directories. mirror.vol and mirror.py define the same stack.

volumes:
  a:
    type: storage/posix
    options:
      directory: /srv/a
  b:
    type: storage/posix
    options:
      directory: /srv/b
  mirror:
    type: cluster/afr
    subvolumes: [a, b]
