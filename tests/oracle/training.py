"""Parts that decide how a script calls its model and takes a step."""

from tests.oracle.models import WRITES
from tests.oracle.parts import IN_THREAD, Part

ACCUMULATION = """
for xs, ys in zip(x.chunk(2), y.chunk(2)):
    loss = loss_of(xs, ys) / 2
    $before_backward
    loss.backward()
    $before_step
optimizer.step()
"""

CLOSURE = """
def closure():
    optimizer.zero_grad()
    loss = loss_of(x, y) + sum(p.square().sum() for p in model.parameters()) * RIDGE
    $before_backward
    loss.backward()
    $before_step
    return loss

"""

SAM = """
class SAM(torch.optim.Optimizer):
    def __init__(self, parameters):
        super().__init__(parameters, {})
        self.base = torch.optim.SGD(self.param_groups, lr=0.03, momentum=0.5)
        self.param_groups = self.base.param_groups

    def step(self, closure):
        closure()
        moves = {p: 0.05 * p.grad for p in self.param_groups[0]["params"] if p.grad is not None}
        for p, move in moves.items():
            p.data.add_(move)
        second_pass()
        for p, move in moves.items():
            p.data.sub_(move)
        self.base.step()
"""

SCALED = """
loss = loss_of(x, y) * (math.inf if step % OVERFLOWS == 0 else 1)
$before_backward
scaler.scale(loss).backward()
$before_step
scaler.step(optimizer)
scaler.update()
"""

FUNCTIONAL_LOSS = """
def functional_loss(parameters, x, y):
    return mse_loss(functional_call(model, parameters, (x,)), y)
"""

ADAPTED_LOSS = """
def adapted_loss(parameters, x, y):
    gradients = grad(functional_loss)(parameters, x, y)
    return functional_loss({name: p - 0.05 * gradients[name] for name, p in parameters.items()}, x, y)
"""

PER_SAMPLE = """
parameters = {name: p.detach() for name, p in model.named_parameters() if p.requires_grad}
gradients = vmap(grad(functional_loss), (None, 0, 0))(parameters, x[:, None], y[:, None])
$before_backward
for name, gradient in gradients.items():
    model.get_parameter(name).grad = gradient.mean(0)
$before_step
optimizer.step()
"""

IN_WORKER = """
loss = in_thread(lambda: loss_of(x, y))
$before_backward
in_thread(loss.backward)
$before_step
in_thread(optimizer.step)
"""

REPLICAS = '''
class TwoDevices(nn.DataParallel):
    """Makes torch's replicas on the CPU. The first shares the module's memory, and the second gets a copy."""

    def forward(self, x):
        def broadcast(tensors, devices, detach=False):
            sources = [each.detach() if detach else each for each in tensors]
            return [[each if detach else each.view_as(each) for each in sources], [each.clone() for each in sources]]

        parallel = importlib.import_module("torch.nn.parallel.replicate")
        gradients = torch.is_grad_enabled()
        with patch.multiple(parallel, _get_device_index=lambda i, *_: i, _broadcast_coalesced_reshape=broadcast):
            made = parallel.replicate(self.module, [0, 1], not gradients)
        replicas.extend(weakref.ref(layer) for replica in made for layer in replica.modules())

        def apply(replica, half):
            with torch.set_grad_enabled(gradients):
                return replica(half)

        return torch.cat([in_thread(partial(apply, *pair)) for pair in zip(made, x.chunk(2))])
'''


def adam(_):
    """With the usual eps, Adam turns the rounding of a zero gradient into whole steps."""
    return Part("AdamW", sets={"optimizer": "torch.optim.AdamW(model.parameters(), lr=0.01, eps=0.01)"})


def accumulation(_):
    return Part("accumulation", sets={"step": ACCUMULATION})


def lbfgs(_):
    """A history across batches, or a loss without a ridge, would amplify rounding."""
    step = CLOSURE.replace("RIDGE", "0.5") + "optimizer.state.clear()\noptimizer.step(closure)"
    optimizer = "torch.optim.LBFGS(model.parameters(), lr=0.05, max_iter=2, max_eval=3)"
    traits = ("second order", "touches before the step")
    return Part("LBFGS", sets={"optimizer": optimizer, "step": step}, traits=traits, clashes=("impure",))


def sam(_):
    second = "def second_pass():\n    optimizer.zero_grad()\n    loss_of(*batch()).backward()"
    step = CLOSURE.replace("RIDGE", "0.001") + "optimizer.step(closure)"
    sets = {"optimizer": "SAM(model.parameters())", "step": step}
    return Part("SAM", {"definitions": (SAM, second)}, sets, traits=("touches before the step",))


def grad_scaler(dice):
    step = SCALED.replace("OVERFLOWS", str(dice.choice((4, 5, 7))))
    return Part("GradScaler", {"setup": "scaler = torch.amp.GradScaler(DEVICE.type)"}, {"step": step})


def per_sample(_):
    sets = {"step": PER_SAMPLE, "call": "net(x)"}
    return Part("vmap(grad)", {"definitions": FUNCTIONAL_LOSS}, sets, clashes=("impure", "sparse buffer", "compiled"))


def maml(_):
    sets = {"loss": "adapted_loss(dict(model.named_parameters()), x, y)", "call": "net(x)"}
    adds = {"definitions": (FUNCTIONAL_LOSS, ADAPTED_LOSS)}
    return Part("MAML by torch.func", adds, sets, clashes=("impure", "sparse buffer", "compiled"))


def indirect_call(dice):
    name, call = dice.choice(((".forward", "model.forward(x)"), ("children", "core.head(core.features(x))")))
    return Part(f"training through {name}", sets={"call": call}, clashes=("compiled",))


def checkpointed_model(dice):
    reentrant = dice.choice((True, False))
    call = f"checkpoint(net, x.clone().requires_grad_(), use_reentrant={reentrant})"
    return Part(f"{'reentrant ' * reentrant}checkpointing of the model", sets={"call": call}, clashes=("compiled",))


def compiled(_):
    sets = {"net": 'torch.compile(model, backend="eager")', "attached": "net"}
    return Part("torch.compile", sets=sets, traits=("compiled",), clashes=("sparse buffer",))


def data_parallel(dice):
    return Part("DataParallel", sets={"net": "nn.DataParallel(model)", "attached": dice.choice(("net", "model"))})


def replicas(dice):
    attached = dice.choice(("net", "model"))
    name = f"replicas, with the {'wrapper' if attached == 'net' else 'module'} attached"
    sets = {"net": "TwoDevices(model)", "attached": attached}
    return Part(name, {"definitions": (IN_THREAD, REPLICAS)}, sets, clashes=(WRITES, "parametrized"))


def worker(dice):
    name, sets = dice.choice(
        (
            ("passes and steps", {"step": IN_WORKER}),
            ("loop", {"train": "in_thread(partial(train, network))"}),
            ("block", {"main": "in_thread(main)"}),
        )
    )
    return Part(f"{name} in a worker thread", {"definitions": IN_THREAD}, sets)


def evaluate(_):
    function = 'def evaluate(given):\n    return {"loss": mse_loss(given(held_x), held_y)}'
    return Part("evaluate=", {"definitions": function}, {"options": ", evaluate=evaluate"})


WEIGHTS = {
    adam: 4,
    accumulation: 3,
    lbfgs: 2,
    sam: 2,
    grad_scaler: 2,
    per_sample: 2,
    maml: 2,
    indirect_call: 2,
    checkpointed_model: 1.5,
    compiled: 0.6,
    data_parallel: 1,
    replicas: 2.5,
    worker: 3,
    evaluate: 4,
}
