from dataclasses import replace

from support.servers.catalog import activemq

SERVER = replace(activemq.SERVER, command=lambda run: activemq.command(run, scheduler="false"))
