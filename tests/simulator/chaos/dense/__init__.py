"""Dense chaos runs, in which programs use one primitive through the public API: ``--dense NAME``.

An ordinary run reaches many mechanisms with few operations. A dense run has a plain cluster, and spends its time on the
operations of one *subject*, such as locks or queues. It has three phases:

1. The subject's script forces the situations that random faults produce only now and then, such as the loss of a
   holder while others wait. A guard can therefore name any seed, and survives changes of the product's timing.
2. Four programs repeat the subject's operations during random faults, and cancel some of them.
3. The faults end, and the subject checks the final state. The programs keep their sessions meanwhile, so that a hold
   which one of them has leaked is still visible.

``runs.py`` plays a run and lists the subjects, and ``scene.py`` has what they share. ``methods.py`` lists the methods of
handles that no subject calls. A run fails if it does not call every other method of its subject's handles.
"""
