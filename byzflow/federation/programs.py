"""The programs that nodes run. A program describes each round as one node sees it. Write your own in the same way."""

from byzflow.federation.rounds.node_context import NodeContext


async def peer(node: NodeContext) -> None:
    """Run gossip: train, exchange models with the neighbours, and continue from the mixed model."""
    while (t := await node.turn()) is not None:
        own = await node.train(t) if node.contributes else None
        if node.contributes:
            await node.send(node.receivers(t), "half", own, t)
        heard = await node.recv("half", t, node.senders(t))
        await node.adopt(await node.aggregate(t, heard, own), t)
        del heard, own  # the vectors of all neighbours, before there are new ones


async def mix_then_step(node: NodeContext) -> None:
    """Run gossip that mixes the models first, and then adds the step that was computed at the old model (BRIDGE)."""
    while (t := await node.turn()) is not None:
        model = await node.model()
        stepped = await node.train(t) if node.contributes else None
        if node.contributes:
            await node.send(node.receivers(t), "half", model, t)
        heard = await node.recv("half", t, node.senders(t))
        mixed = await node.aggregate(t, heard, model)
        await node.adopt(mixed if mixed is None or stepped is None else mixed + (stepped - model), t)
        del heard, model, stepped, mixed


async def server(node: NodeContext) -> None:
    """Run the centre of a star: aggregate the workers' updates, and send the same step to all."""
    while (t := await node.turn()) is not None:
        heard = await node.recv("update", t, node.senders(t))
        step = await node.aggregate(t, heard)
        await node.apply(step, t)
        await node.send(node.receivers(t), "step", step, t)


async def worker(node: NodeContext) -> None:
    """Run a worker of a star: send the local update, and take the step that the server sends back."""
    while (t := await node.turn()) is not None:
        if node.contributes and node.sampled(t):
            await node.send([node.centre], "update", await node.train(t), t)
        heard = await node.recv("step", t, [node.centre], quorum=1)
        await node.apply(heard.values.get(node.centre), t)
