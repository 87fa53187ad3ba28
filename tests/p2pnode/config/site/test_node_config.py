"""`node.toml`: only name and listen are required, and a mistake is a ConfigError with a remedy."""

import pytest
from pydantic import ValidationError

from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from tests.raising import raises

LEAST = 'name = "a"\nlisten = "0.0.0.0:7000"\n'


def load(tmp_path, text):
    path = tmp_path / "node.toml"
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    return NodeConfig.load(path)


def test_name_and_listen_suffice_and_the_admin_address_is_local(tmp_path):
    config = load(tmp_path, LEAST)
    assert (config.name, config.listen, config.data_dir) == ("a", "0.0.0.0:7000", None)
    assert config.admin.startswith("127.0.0.1:")


def test_text_is_utf_8_and_integers_are_seconds_too(tmp_path):
    config = load(tmp_path, LEAST + 'data_dir = "données"\nhandshake_s = 3')
    assert (config.data_dir, config.handshake_s) == ("données", 3.0)


@pytest.mark.parametrize("device", ["auto", "cpu,cpu", "cuda:0, cuda:1", "mps", "xpu:1", "npu:0,npu:1"])
def test_device_may_be_of_any_kind(tmp_path, device):
    assert load(tmp_path, LEAST + f'device = "{device}"').device == device


@pytest.mark.parametrize("name", ["", " a", "a\u200d"])
def test_name_that_no_member_can_have_is_refused(tmp_path, name):
    (file := tmp_path / "node.toml").write_text(LEAST.replace('"a"', f'"{name}"'), encoding="utf-8")
    with raises("settings.invalid", match=r"name: .*lower-case"):
        NodeConfig.load(file)


@pytest.mark.parametrize("key", ["name", "listen"])
def test_missing_key_without_a_default_is_named(tmp_path, key):
    text = "".join(line for line in LEAST.splitlines(keepends=True) if not line.startswith(key))
    with raises("settings.invalid", match=rf"node\.toml: {key}: it is missing"):
        load(tmp_path, text)


@pytest.mark.parametrize(
    ("line", "wanted"),
    [
        ("admin = 7000", "admin: it must be text in quotes. Remedy: write it as host:port"),
        ('device = "cuda:0,"', "device: "),
        ('device = "cuda:x"', "Remedy: choose auto, cpu, a GPU such as cuda"),
        ('device = "cuda:١"', "device: "),
        ("threads = -1", "threads: it must be at least 0. Remedy: correct it (CPU threads"),
        (
            "handshake_s = 0",
            "handshake_s: it must be greater than 0. Remedy: correct it (seconds after which",
        ),
        ("control_backlog_bytes_max = 1048575", "at least 1048576. Remedy: "),
        ("threads = 0x" + "f" * 5000, "threads: it must be at most"),
        ("threads = " + "9" * 5000, "not TOML (Exceeds the limit"),
        ("threads = " + "[" * 10_000, "not TOML (maximum recursion depth exceeded"),
        ("threads = 1\nthreads = 2", "Cannot overwrite a value (at line 4,"),
    ],
)
def test_mistake_is_rejected_with_key_value_reason_and_remedy(tmp_path, line, wanted):
    with pytest.raises(ConfigError) as caught:
        load(tmp_path, LEAST + line)
    assert str(caught.value).startswith(f"{tmp_path / 'node.toml'}: ")
    assert wanted in str(caught.value)
    assert len(str(caught.value)) < 400


def test_unreadable_file_is_rejected(tmp_path):
    with raises("file.unreadable", match=r"No such file or directory.*`p2pnode init`"):
        NodeConfig.load(tmp_path / "node.toml")
    with raises("file.wrong-encoding", match="UTF-8"):
        load(tmp_path, b"\xff")


def test_all_wait_when_a_run_begins_and_slow_loaders_after_a_restart_unless_the_owner_chooses():
    def waits(**chosen):
        config = NodeConfig(name="a", listen="127.0.0.1:1", **chosen)
        nodes = (10, False), (10, True), (10**8, False)
        return [config.first_wait, *(config.start_wait(size, script=script) for size, script in nodes)]

    assert waits() == [900, 0, 900, 900]
    assert waits(start_wait_s=0) == [0] * 4
    assert waits(start_wait_s=30) == [30] * 4


@pytest.mark.parametrize(
    "name", [name for name, one in NodeConfig.model_fields.items() if "list[" in str(one.annotation)]
)
def test_check_of_a_list_ends_at_its_first_wrong_item(name):
    with pytest.raises(ValidationError) as refused:
        NodeConfig.model_validate({"name": "a", "listen": "0.0.0.0:7000", name: [1] * 100})
    assert refused.value.error_count() == 1
