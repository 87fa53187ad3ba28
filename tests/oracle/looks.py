"""Parts that run the model without training it: validation, and what a script derives from it."""

from textwrap import indent

from tests.oracle.models import WRITES
from tests.oracle.parts import IN_THREAD, Event, Part
from tests.oracle.training import ADAPTED_LOSS, FUNCTIONAL_LOSS

CALLS = {
    "the root": "net(held_x)",
    ".forward": "model.forward(held_x)",
    "a child": "core.head(core.first(held_x).tanh())",
}

WHOLE = (Event.LOOKS, Event.RUNS_FORWARD)


def in_eval_mode(code):
    return f"net.eval()\n{code}\nnet.train()"


def under(context, code):
    return f"with {context}:\n{indent(code, '    ')}"


SCORE = in_eval_mode(under("torch.no_grad()", "score = mse_loss(net(held_x), held_y).item()"))


def _validation(dice):
    """(its description, code, events)"""
    mode = dice.choice(("eval", "eval", "train"))
    context = dice.choice(("no_grad", "no_grad", "no_grad", "inference_mode", "enable_grad"))
    through = dice.choice(("the root", "the root", *CALLS))
    code = f"mse_loss({CALLS[through]}, held_y).item()"
    code = under(f"torch.{context}()", dice.choice((code, f"for _ in range(2):\n    {code}")))
    whole = through != "a child"
    events = [Event.LOOKS] + [Event.RUNS_FORWARD] * whole + [Event.IN_TRAIN_MODE] * (whole and mode == "train")
    return (
        f"({mode} mode, {context}, through {through})",
        in_eval_mode(code) if mode == "eval" else code,
        () if context == "enable_grad" else events,
    )


def validation(dice):
    description, code, events = _validation(dice)
    return Part(f"validation {description}", actions=(dice.action(code, *events),))


def reader(dice):
    description, code, events = _validation(dice)
    if dice.choice((True, False)):
        description, code, events = "(state_dict)", "copy.deepcopy(model.state_dict())", ()
    action = dice.action(f"def read():\n{indent(code, '    ')}\nin_thread(read)", *events)
    return Part(f"reader thread {description}", {"definitions": IN_THREAD}, actions=(action,))


def functional_validation(dice):
    code = under("torch.no_grad()", "adapted_loss(dict(model.named_parameters()), held_x, held_y).item()")
    adds, action = {"definitions": (FUNCTIONAL_LOSS, ADAPTED_LOSS)}, dice.action(code, *WHOLE)
    return Part("validation by torch.func", adds, actions=(action,), clashes=("impure", "sparse buffer"))


def explicit_validation(dice):
    """The look ends with the block, so it cannot feed back."""
    action = dice.action(under("network.common_model()", SCORE))
    return Part("validation in common_model()", actions=(action,), clashes=(WRITES,))


def best_checkpoint(dice):
    keep = (
        'if score < kept.get("score", math.inf):\n    kept.update(score=score, best=copy.deepcopy(model.state_dict()))'
    )
    return Part("best checkpoint, never loaded", actions=(dice.action(f"{SCORE}\n{keep}", *WHOLE),))


def pseudo_labels(dice):
    code, events = under("torch.no_grad()", "y = 0.7 * y + 0.3 * net(x)"), (*WHOLE, Event.FEEDS)
    code = dice.choice((code, in_eval_mode(code)))
    return Part("pseudo-labels", actions=(dice.action(code, *events, slots=("before_pass",)),))


def plateau(dice):
    setup = "plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.8, patience=0, threshold=0.1)"
    action = dice.action(f"{SCORE}\nplateau.step(score)", *WHOLE, Event.FEEDS)
    return Part("plateau schedule", {"setup": setup}, actions=(action,), clashes=("second order",))


WEIGHTS = {
    validation: 12,
    reader: 3,
    functional_validation: 2,
    explicit_validation: 1,
    best_checkpoint: 3,
    pseudo_labels: 1.5,
    plateau: 1.5,
}
