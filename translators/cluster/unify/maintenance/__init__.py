"""Operator tasks on a unify: check, adopt, migrate and drain."""
