"""Servers whose change notifications never arrive."""

from volgraph.translators.protocol.server.session import Session


def drop_notifications(monkeypatch):
    """Make the servers in this process ignore subscriptions from now on."""
    monkeypatch.setattr(Session, "_subscribe_client", lambda session, serving: None)
