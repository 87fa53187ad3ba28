"""Simulates recipes whose steps are rounds on one common state.

Beside the checks of every simulation, a run fails:

* if a node acts on a vote or sends a signature that a power cut would lose, or writes these in an unsafe order;
* if a peer makes a node read more than its budget allows;
* in a timely network, if an honest member's update does not count. Also if a round takes longer than the sum of a calm
  round, the pauses for silent holders, one patience, and 2 s for each attacker; or the run exceeds its time bound;
* with a change, if the next network does not continue the last state, or does not certify one model;
* with masks, if a node names or sends a piece before the decision or of another set, or opens a sum of too few updates.
  Also if an opened sum differs from the plain sum of the rounded updates, or has an update beyond the bound; if a
  member is sent a seed that it must lack, or an origin uses a seed twice; or if a node accepts a certificate with fewer
  than f+2t+1 signatures;
* with shared noise, if a node sends shares of the coin before the decision is on its disk, or its shares or coin are
  not those of the decided updates. Also if it names its pieces to a peer that has not had its shares; or if an honest
  payload repeats a share of noise, or the honest shares are too small or too large.

For each attacker, the time bound of a whole run allows 1.25 times the patience. So a run needs about ten rounds before
it can exceed this bound. Each link has its own bandwidth, and a slow member does not shorten its training. With shared
noise, the runs draw up to 10⁶ parameters.
"""
