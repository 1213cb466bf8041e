"""The SQS JSON API. It is imported only if the node has ``-sqsPort``.

Start at ``server``. The actions on messages are in ``native/core/src/edge/sqs``. ``queues`` and
``move_tasks`` have the others, ``attributes`` and ``redrive_policies`` map a queue's attributes to
settings, and ``call`` has what the actions share. See docs/design/http.md#sqs-gateway.
"""
