from pathlib import Path

from p2pnode.storage.start_file import StartFile, scratch_folder


def test_file_has_no_name_and_can_be_read_again(tmp_path):
    parts = [bytes([number]) * 700_000 for number in range(3)]
    file = StartFile.of(parts, tmp_path / "net")
    assert list(tmp_path.iterdir()) == []
    assert (len(file), bytes(file), bytes(file)) == (2_100_000, b"".join(parts), b"".join(parts))
    assert max(map(len, file)) <= 2**20


def test_scratch_folder_is_on_the_disk_of_a_folder_that_does_not_exist_yet(tmp_path):
    with scratch_folder(tmp_path / "nets" / "one") as folder:
        assert Path(folder).parent == tmp_path
