from p2pnode.loop.environment import of_shared_machine


def test_scripts_share_only_the_allowed_cores(monkeypatch):
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    monkeypatch.setattr("os.cpu_count", lambda: 64)
    monkeypatch.setattr("os.sched_getaffinity", lambda _: {4, 5, 6, 7}, raising=False)
    assert of_shared_machine(2) == {"OMP_NUM_THREADS": "2"}
