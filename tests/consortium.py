"""Tables of hospitals, and what tests of invitations read from the commands' output."""

import re

import numpy as np


def write_table(file, seed, wards=("east", "west"), rows=120):
    """Patients who are ill if their pulse is high for their age. Each hospital's have another age."""
    random = np.random.default_rng(seed)
    age, pulse = random.normal(50 + 3 * seed, 10, rows), random.normal(75, 12, rows)
    lines = (
        f"{a:.1f},{p:.1f},{wards[i % len(wards)]},{'yes' if p + a / 2 > 102 else 'no'}"
        for i, (a, p) in enumerate(zip(age, pulse, strict=True))
    )
    file.write_text("\n".join(["age,pulse,ward,ill", *lines]) + "\n")
    return file.name


def invitations(founder):
    """By site."""
    founder.wait_for(r"waiting for")
    return {site: text for text, site in re.findall(r"p2pnode join (p2pnode1_([\w-]+?)_\w+)", founder.out)}


def short_names(*commands):
    return {re.search(r"^name +(\S+)$", command.ends().out, re.MULTILINE)[1] for command in commands}
