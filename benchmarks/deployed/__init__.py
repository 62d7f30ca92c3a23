"""The deployment that `init --deploy` writes, against a GlusterFS volume of three replicas."""
