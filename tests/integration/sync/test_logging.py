"""An application whose log handlers write to its own volume."""

import pytest

from tests.support.scenarios.serving import served_mirror
from tests.support.scripts import run_script

PRELUDE = """
    import logging, logging.config, logging.handlers, time, volgraph
    from volgraph.graph.runtime import log_queue
    from volgraph.translators import Posix

    log_queue.STALL_SECONDS = 3600  # a call that waited for its own handler would hang

    class Noisy(volgraph.Translator):
        def writev(self, call, fd, data, offset, flags):
            if b"trigger" in bytes(data):
                logging.getLogger("plugin").info("%s", words := [reply])
                words.clear()
            return self.child.writev(call, fd, data, offset, flags)

    def connect():
        return volgraph.connect_sync(Noisy("noisy", [Posix("a", directory=".")]))

    def log_to(vol):
        logging.basicConfig(stream=vol.open("/log", "at"), level=logging.INFO, format="%(message)s")
        logging.root.handlers[0].addFilter(lambda record: time.sleep(0.05) or True)
        return logging.root.handlers[0]

    reply = "seen"
"""


def logged(directory, code):
    assert run_script(directory, PRELUDE, code) == ""
    return (directory / "log").read_text().split()


@pytest.mark.parametrize("end", ["vol.close()", ""], ids=["close", "exit"])
def test_record_from_a_handlers_call_is_written_before_the_end(tmp_path, end):
    assert logged(tmp_path, f"log_to(vol := connect()); logging.info('trigger'); {end}") == ["trigger", "['seen']"]


def test_records_of_a_call_are_delivered_before_it_returns(tmp_path):
    code = "log_to(vol := connect()); vol.write_text('/f', 'trigger'); import os; os._exit(0)"
    assert logged(tmp_path, code) == ["['seen']"]


def test_records_that_cause_records_come_to_an_end(tmp_path):
    code = "reply = 'trigger'; log_to(connect()); logging.info('trigger')"
    assert logged(tmp_path, code) == ["trigger", "['trigger']", "['trigger']"]


def test_caller_that_holds_the_handlers_stream_stops_waiting(tmp_path):
    code = "log_queue.STALL_SECONDS = 0.1; print('trigger', file=log_to(connect()).stream, flush=True)"
    assert logged(tmp_path, code) == ["trigger", "['seen']"]


def test_buffering_handler_is_flushed_before_the_volume_closes_at_exit(tmp_path):
    code = "logging.root.handlers = [logging.handlers.MemoryHandler(9, target=log_to(connect()))]; logging.info('held')"
    assert logged(tmp_path, code) == ["held"]


def test_dict_config_can_connect_and_open_the_log_file(tmp_path):
    code = """
        handler = {"()": lambda: logging.StreamHandler(connect().open("/log", "at"))}
        logging.config.dictConfig({"version": 1, "handlers": {"volume": handler}, "root": {"handlers": ["volume"]}})
        logging.warning("configured")
    """
    assert logged(tmp_path, code) == ["configured"]


FILTERED = """
    import logging, sys
    log, seen = logging.getLogger({name!r}), []

    def first_sight(record):
        seen.append(record.getMessage())
        return seen.count(seen[-1]) == 1

    {before}
    import volgraph
    from volgraph.graph.logs import get_logger
    from volgraph.translators import Afr, Memory

    get_logger("late")  # as a module of volgraph does when it is imported

    class Noisy(volgraph.Translator):
        def statfs(self, *args):
            log.warning("record %d", len(seen))
            return self.child.statfs(*args)

    logging.basicConfig(stream=sys.stdout, format="%(message)s")
    with volgraph.open_sync(Noisy("noisy", [Afr.recommended("mirror", [Memory(name) for name in "abc"])])) as vol:
        vol.statvfs("/")
        {after}
        vol.statvfs("/")
    assert len(seen) == len(set(seen)) > 0, seen
"""


@pytest.mark.parametrize("name", ["volgraph.late", "plugin"])
@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("log.addFilter(first_sight)", ""),
        ("", "log.addFilter(first_sight)"),
        ("", "log.filters.insert(0, first_sight)"),
        ("", "log.filters = [first_sight]"),
    ],
    ids=["before-import", "appended", "prepended", "replaced"],
)
def test_loggers_filter_sees_each_record_once(tmp_path, name, before, after):
    assert run_script(tmp_path, FILTERED.format(name=name, before=before, after=after)).count("record ") == 2


def test_last_record_of_a_chain_passes_the_loggers_filters(tmp_path):
    code = """
        reply = "trigger"
        logging.lastResort.setLevel(logging.INFO)
        logging.getLogger("plugin").addFilter(lambda record: setattr(record, "msg", "filtered %s") or True)
        log_to(connect())
        logging.info("trigger")
    """
    assert run_script(tmp_path, PRELUDE, code) == "filtered ['trigger']\n"


def test_failover_during_a_handlers_write_is_logged_to_the_volume(tmp_path):
    with served_mirror(tmp_path) as servers:
        code = f"""
            import os, signal, threading
            log_to(volgraph.connect_sync("data.vol"))
            os.kill(server := {servers[0].process.pid}, signal.SIGSTOP)
            threading.Timer(0.3, os.kill, [server, signal.SIGKILL]).start()
            logging.info("in flight")
        """
        run_script(tmp_path, PRELUDE, code)
    log = (tmp_path / "b/log").read_text()
    assert "in flight\n" in log
    assert "replica a " in log
