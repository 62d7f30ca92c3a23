volumes:
  a:
    type: storage/memory
  mirror:
    type: cluster/afr
    options:
      quorum-typ: auto
    subvolumes: [a]
