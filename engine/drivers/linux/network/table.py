"""The network drivers besides bridge, host and null. A driver is one file and a line here.

bootstrap.py passes the table to the Linux driver. All other parts of the engine get the records from `Networks`.
"""

from engine.drivers.linux.network.ipvlan import Ipvlan
from engine.drivers.linux.network.link_driver import LinkDriver
from engine.drivers.linux.network.macvlan import Macvlan

NETWORK_DRIVERS: tuple[LinkDriver, ...] = (
    Ipvlan(),
    Macvlan(),
)
