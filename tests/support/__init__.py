"""Helpers that several test suites share. Test modules never import from each other.

To do this                                      Use
----------------------------------------------  ------------------------------------------------
Wait for a condition                            ``polling``
Start a node or a cluster as real processes     ``nodes``
Call the HTTP API of those nodes                ``api``
Connect Kafka clients                           ``kafka``
Run an object store, or inspect a bucket        ``cloud``
Open a log in the test process                  ``storage``
Test a component without processes              ``fakes``
Run a browser, nginx or documented commands     ``programs``
Create certificates, keys and tokens            ``security``
Limit CPU, networks and disks                   ``system``
Check that a planted bug patches real code      ``patching``
Declare an optional prerequisite                ``needs``
Allocate a port                                 ``ports``

A helper that only one suite uses lives in that suite's directory. Reference models are in
``tests.models``.
"""
