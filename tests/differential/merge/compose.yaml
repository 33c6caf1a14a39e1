include: [vendor.yaml]
services:
  lamp: {environment: {COLOUR: green}}
---
services:
  lamp: {user: '7'}
