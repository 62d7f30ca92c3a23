"""Servers whose change notifications arrive late or never."""

from volgraph.translators.protocol.server.extensions import ChangeNotifier
from volgraph.translators.protocol.server.session import Session


def drop_notifications(monkeypatch):
    """Make the servers in this process ignore subscriptions from now on."""
    monkeypatch.setattr(Session, "_subscribe_client", lambda session, serving: None)


def withhold_notifications(monkeypatch):
    """Make the servers in this process send notifications only before a reply that must not overtake them."""

    async def never(notifier):
        pass

    monkeypatch.setattr(ChangeNotifier, "_send_pending", never)
