volumes:
  a: {type: storage/memory}
---
volumes:
  b: {type: storage/memory}
