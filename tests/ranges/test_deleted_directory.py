"""The store may miss its files before the host notices that its data directory is gone."""

import pytest

from multiraft.errors import StorageFailed
from multiraft.ranges.state.rocks import FOLDER, storage_errors


@pytest.mark.parametrize("error", [FileNotFoundError(2, "missing"), Exception("000009.sst: No such file")])
def test_errors_of_the_store_name_a_deleted_data_directory(tmp_path, error):
    def reported():
        with pytest.raises(StorageFailed) as raised, storage_errors(str(folder)):
            raise error
        return str(raised.value)

    (folder := tmp_path / FOLDER).mkdir()
    assert str(error) in reported()
    folder.rmdir()
    assert reported().startswith(f"{folder} was deleted")
