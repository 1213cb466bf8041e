"""Time every documented request through each interface: ``python -m bench.request_costs``.

One client sends one request at a time to one node with authentication. Each request alternates with a
synced publish through the same interface, and is reported as a multiple of that publish: its median
latency, and the node's CPU time. The ratios thus depend little on the machine and its load.

Each interface takes its list of requests from the product: the endpoint table, ApiVersions, the SQS
actions, the clients' public methods and the commands of ``sprawlctl``. A request needs a case or a
reason why it is not timed. An endpoint gets a case from its path and its example body.

| Module | Job |
|---|---|
| ``timing`` | Runs an interface's cases |
| ``objects`` | Creates what a case names, such as ``{job}``, before the clock starts |
| ``http_api``, ``kafka``, ``sqs``, ``python_client``, ``javascript_client``, ``sprawlctl`` | The cases |
"""
