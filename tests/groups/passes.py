"""What `Admission` needs of a host, with a clock that the test moves."""


class Passes:
    def __init__(self):
        self.clock, self.time, self.blocked = self, 0.0, set()

    def now(self):
        return self.time

    def need_pass(self):
        pass

    def need_pass_in(self, seconds):
        pass

    def shares_worker(self, _group):
        return False

    def waits_for_worker(self, group):
        return group in self.blocked
