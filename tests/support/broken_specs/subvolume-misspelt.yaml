volumes:
  near: {type: storage/memory}
  far: {type: storage/memory}
  mirror:
    type: cluster/afr
    subvolumes: [near, fra]
