"""A host of `multiraft demo --engine` whose third instance loses one write of group 1."""

from multiraft.cli.demo.engine_host import DemoWorker, Numbers
from multiraft.cli.lab.bench_host import main


class Forgetful(Numbers):
    """Loses the first write that it is asked about, which is known to be an acknowledged one."""

    def __init__(self, group_id):
        super().__init__(group_id)
        self._forgets = group_id == 1

    def query(self, request):
        if self._forgets and request:
            self._forgets = False
            self._numbers.remove(request[0])
        return super().query(request)


if __name__ == "__main__":
    main(DemoWorker, lambda data_dir: Forgetful if data_dir.endswith("host3") else Numbers)
