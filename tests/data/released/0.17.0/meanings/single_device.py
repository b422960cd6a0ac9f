"""RobustDDP on one device."""

from byzflow_lightning import RobustDDP

from .lightning_tools import Slope, make_loader, make_trainer
from .tools import program


@program
def one_device_trains_without_f():
    module = Slope()
    make_trainer(callbacks=[RobustDDP()], max_epochs=1).fit(module, make_loader([1.0, 2.0]))
    return {"w": module.w}
