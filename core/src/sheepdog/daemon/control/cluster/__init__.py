"""The state that all sheep agree on: members, epochs, and changes under the cluster-wide lock.

Other packages use ``membership.Membership``, ``sequencer.Sequencer`` and ``barrier.Barrier``. This package may use
``runtime``. It reaches disks and other sheep through ``interfaces``.
"""
