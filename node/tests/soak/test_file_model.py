import unittest

from file_model import FileModel, WrongFiles


def files(names):
    return {name: name.upper() for name in names}


class AcknowledgedWrites(unittest.TestCase):
    def setUp(self):
        self.model = FileModel(files("a"))
        for name in "bc":
            self.model.begin_write(name, name.upper())
            self.model.acknowledge()

    def assert_rejects(self, found):
        with self.assertRaises(WrongFiles):
            self.model.verify(found)

    def test_no_write_may_be_lost_or_damaged(self):
        self.assert_rejects(files("ab"))
        self.assert_rejects({**files("ab"), "c": "damaged"})
        self.model.verify(files("abc"))

    def test_deleted_files_do_not_return(self):
        self.model.begin_write("b", None)
        self.model.acknowledge()
        self.assert_rejects(files("abc"))
        self.model.verify(files("ac"))

    def test_a_failed_call_has_either_outcome_but_only_one(self):
        for outcome, other in ("abc", "abcd"), ("abcd", "abc"):
            self.setUp()
            self.model.begin_write("d", "D")
            self.model.verify(files(outcome))
            self.assert_rejects(files(other))

    def test_a_rollback_is_not_undone(self):
        self.model.begin(files("a"))
        self.model.acknowledge()
        self.assert_rejects(files("abc"))
