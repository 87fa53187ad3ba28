"""Reports that training changes a buffer or a frozen parameter, which the members do not exchange."""

from p2pnode.findings import Finding
from p2pnode.loop.checks.check import Check


class ChangedConstants(Check):
    def after_round(self) -> None:
        if (name := next((each for each in self.changes.drifting if not self.model.is_personal(each)), None)) is None:
            return
        remedy = "keep it outside the model, or accept that the sites' models differ in it"
        if name.endswith("running_mean"):
            remedy = f"call model.train() before {self.model.entry.start}, so that the members pool these statistics"
        text = f"model: training changes {name}, which the members do not exchange, and a restart resets"
        self.warn(Finding("attach.constant-changes", "note", text, remedy))
