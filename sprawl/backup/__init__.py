"""Create, verify and restore backups. ``protocol`` lists the steps; start there.

In the node: ``server`` handles the endpoint, ``leader`` runs a slot leader's session, and
``slot_export`` reads its slots. ``range_comparison`` finds the batches that need no export.

In ``sprawlctl``: ``create`` runs a backup. It uses ``client`` to call the node, ``download`` to
collect the slots, ``merged_log`` to merge them, and ``objects`` to copy the cloud tier. An incremental
backup takes files from a ``base``. ``archive`` defines the files of a backup, ``state_files`` and
``log_archive`` those of its log, and ``restore`` turns them into a node's log at its ``feature_level``.
``producer_fencing`` ends the transactions of a log that was restored from a backup or a bucket,
``users`` lists its users, and ``webhooks`` pauses its push subscriptions.
"""
