import unittest

from file_model import FileModel, WrongFiles

NOW = 100


def write(model, name, at):
    model.begin_write(name, name.upper())
    model.acknowledge(at)


def files(names):
    return {name: name.upper() for name in names}


class FailureTable(unittest.TestCase):
    def setUp(self):
        self.model = FileModel()
        write(self.model, "a", at=1)
        self.model.mark_saved()
        write(self.model, "b", at=2)
        write(self.model, "c", at=3)

    def assert_rejects(self, found, restored_from=None):
        with self.assertRaises(WrongFiles):
            self.model.verify(found, NOW, restored_from)

    def test_nothing_may_be_lost_without_a_failover(self):
        self.assert_rejects(files("ab"))
        self.assertEqual(self.model.verify(files("abc"), NOW), 0)

    def test_a_failover_may_lose_the_writes_after_its_checkpoint(self):
        self.assert_rejects(files("a"), restored_from=2.5)
        self.assertEqual(self.model.verify(files("ab"), NOW, restored_from=2.5), 1)

    def test_a_failover_keeps_saved_writes(self):
        self.assert_rejects({}, restored_from=0)
        self.assertEqual(self.model.verify(files("a"), NOW, restored_from=0), 2)

    def test_a_failover_neither_reorders_nor_damages_writes(self):
        self.assert_rejects(files("ac"), restored_from=0)
        self.assert_rejects({**files("ab"), "c": "damaged"}, restored_from=0)

    def test_lost_writes_do_not_return(self):
        self.model.verify(files("a"), NOW, restored_from=0)
        self.assert_rejects(files("abc"))

    def test_deleted_files_do_not_return(self):
        self.model.begin_write("b", None)
        self.model.acknowledge(4)
        self.assert_rejects(files("abc"))
        self.assertEqual(self.model.verify(files("ac"), NOW), 0)

    def test_a_failed_call_has_either_outcome_but_only_one(self):
        for outcome, other in ("abc", "abcd"), ("abcd", "abc"):
            self.setUp()
            self.model.begin_write("d", "D")
            self.assertEqual(self.model.verify(files(outcome), NOW), 0)
            self.assert_rejects(files(other))

    def test_a_failover_does_not_undo_a_rollback(self):
        self.model.begin(files("a"))
        self.model.acknowledge(4)
        self.model.mark_saved()
        self.assert_rejects(files("abc"), restored_from=0)
