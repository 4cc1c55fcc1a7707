/* A model of key rotation in one scope: core/network/keys/rotation.py, core/network/keys/epochs.py and
 * worker/network/keys/retired_epochs.py.
 *
 * Workers 0 and 1 are honest and arbitrarily slow. Worker 2 is hostile: at each pass of the leader (`look`) it
 * reports anything. Workers crash and are marked down, the leader changes, and the managers' state is rolled back.
 * Until that rollback, installs fail too: either honest worker keeps what it had and reports an error, and worker 0
 * may lack the network altogether. A worker that is not `up` gets no assignment, but its tasks keep their traffic
 * until a rotation runs without it. Retiring a task of any of the three workers requests a deferred rotation.
 * While a routine rotation waits for a down worker, that worker counts as up here, and does not report.
 * Once it is cut off, it does not (core/network/keys/standing.py). Nor does PREPARE wait for a worker that is `behind`.
 * An epoch's number stands for its secret; pair keys are not modelled.
 * The final wait and the grace period last one tick, the deadline two.
 * The rate limit is not modelled: the hostile worker may cause every rotation.
 *
 * Each property is an assertion, and each switch restores a fault that violates one:
 *
 *   receivable      no honest sender uses a key that an honest receiver lacks    -DSWITCH_EARLY
 *   never_returns   no worker installs a key that it has retired                 -DACCEPT_RETIRED  (as 0.2.0)
 *   ends_in_time    every rotation ends within a bounded number of ticks         -DRESTART_STEP    (as 0.2.0)
 *   stays_local     no step stops a task, or harms a worker that acknowledged    -DFENCE           (as 0.3.0)
 *   spares_silent   a deferred rotation starts only while no worker is down      -DREKEY_AT_ONCE   (as 0.5.0)
 *
 * rotation_model.py runs the searches. test_rotation_model.py replays the printed lines against the code.
 */
#ifndef ROTATIONS
#define ROTATIONS 2
#endif
#ifdef FAULTS           /* random runs limit faults so that rotations progress; a search has no limit */
byte faults;
#define MAY_FAIL (faults < FAULTS && phase != STABLE)
#define FAIL faults++
#else
#define MAY_FAIL true
#define FAIL skip
#endif

#define STABLE 0
#define PREPARE 1
#define SWITCH 2
#define RETIRE 3

#define NO_REPORT 0     /* the hostile worker's possible reports */
#define OLD_EPOCH 1
#define ACKNOWLEDGE 2
#define RETIRED_ALL 3
#define DOWN 4

#define NOT_BEGUN 0     /* states of the final wait, after which silent workers are skipped */
#define RUNNING 1
#define OVER 2

#define SKIP 5          /* the k-th rotation past retired epochs creates epoch k * SKIP */
#ifdef RESTART_STEP
#define MAX_TICKS 12    /* exceeds three steps with a deadline each, so only a loop reaches it */
#else
#define MAX_TICKS 6     /* deadline, two final waits, grace period, and a slow worker's last packets */
#endif

/* The replicated state. `older` equals `newest` while the phase is STABLE. */
byte phase = STABLE, older = 1, newest = 1;
bit rotation_aged, phase_aged;          /* a tick has passed since the rotation or phase began */
byte up = 3;                            /* a set of workers */
byte skipped;                           /* workers that missed the deadline of this rotation */
byte behind;                            /* those that missed the previous one; cleared when PREPARE ends */
bit deferred;
#define BIT(n) (1 << (n))
#define CURRENT (phase == PREPARE -> older : newest)
#define LIVE (BIT(older) | BIT(newest))

/* The leader's memory. */
byte final_wait, silent;
bit lagging, draining;
bit settled;                            /* the leader is idle until the next tick or input */
byte reported;                          /* workers whose latest report the leader has */

/* Honest workers. `installed` and `sending` are kernel state. `oldest` is on disk; lower epochs are retired. */
int installed[2] = 2;
byte sending[2] = 1, oldest[2] = 1;
bit running[2] = 1;                     /* the process still has the keys of its last assignment */
bit refusing[2];
bit absent;                             /* worker 0 has its keys, but could not set up the network */

/* Bookkeeping of the model. */
byte steady = 3;                        /* workers that have caught up since a rotation without them, or a rollback */
byte rotations, skips, ticks;
bit rolled_back;

#define IN(set, w) (((set) & BIT(w)) != 0)
#define HEARS(a, b) IN(installed[a], sending[b])
#define AHEAD(w) (IN(reported, w) && refusing[w] && oldest[w] > newest)
#define ACKED(w) (IN(reported, w) && (phase == PREPARE -> IN(installed[w], newest) : sending[w] == newest))
#define ABSENT(w) (w == 0 && absent && IN(reported, w))
#define LACKS_KEY(w) (IN(up, w) && !(IN(reported, w) && sending[w] == older))
#define STILL_BEHIND (behind & (LACKS_KEY(0) | LACKS_KEY(1) << 1 | (lie == NO_REPORT || lie == RETIRED_ALL) << 2))
#define LATE(w) (IN(up, w) && !ACKED(w) && !AHEAD(w) && !ABSENT(w))

/* Scratch variables: zero between two events. */
byte lie, waiting, late, was_up, healthy;
bit requested, receivable, never_returns, ends_in_time, stays_local, spares_silent;

inline check(property, holds) { property = (holds); assert(property); property = 0 }

inline mark_down(set) { up = up & ~set; reported = reported & ~set }

inline forget_timers() { final_wait = NOT_BEGUN; silent = 0; lagging = 0; draining = 0; settled = 0 }

inline enter(next) {
  phase = next; phase_aged = 0; forget_timers();
  if
  :: phase == STABLE -> behind = (rotations < ROTATIONS -> skipped : 0); skipped = 0
  :: phase == SWITCH -> behind = 0
  :: else
  fi;
#ifdef RESTART_STEP
  rotation_aged = 0;
#endif
}

#ifdef REKEY_AT_ONCE
#define RELEASED deferred
#else
#define RELEASED (deferred && up == 3 && lie != DOWN)
#endif

inline start() {
  behind = STILL_BEHIND;
  if
  :: AHEAD(0) || AHEAD(1) || lie == RETIRED_ALL -> skips++; newest = skips * SKIP
  :: else -> if :: requested || RELEASED -> newest++; check(spares_silent, requested || up == 3) :: else fi
  fi;
  if
  :: newest != older -> rotations++; deferred = 0; enter(PREPARE)
  :: else -> settled = 1
  fi
}

inline take_step() {
  if
  :: phase == RETIRE -> older = newest; enter(STABLE); rotation_aged = 0; ticks = 0
  :: else -> enter(phase + 1)
  fi
}

inline wait_or_step() {
  if
  :: final_wait == NOT_BEGUN && waiting && rotation_aged -> final_wait = RUNNING; silent = waiting
  :: else -> silent = silent & waiting
  fi;
  if :: waiting && (waiting & ~STILL_BEHIND) == 0 -> final_wait = OVER; silent = waiting :: else fi;
  if
  :: final_wait == OVER ->
     late = silent; skipped = skipped | late; steady = steady & ~late;
#ifdef FENCE
     mark_down(late);
#endif
     take_step()
  :: final_wait != OVER && !waiting && !draining -> take_step()
  :: else -> settled = 1
  fi
}

#define LAGS ((waiting & reported) != 0 || (IN(waiting, 2) && lie == OLD_EPOCH))

inline advance() {
  steady = steady & up;
  waiting = (LATE(0) | LATE(1) << 1 | (lie == NO_REPORT || lie == OLD_EPOCH) << 2) & ~skipped;
#ifdef SWITCH_EARLY
  if :: phase == PREPARE -> waiting = 0 :: else fi;
#endif
  if
  :: phase == RETIRE -> draining = draining || (lagging && !LAGS); lagging = LAGS
  :: else
  fi;
  if
#ifdef RESTART_STEP
  :: phase == RETIRE && lagging -> enter(SWITCH)
  :: phase == RETIRE && !lagging && !phase_aged && (up || lie != DOWN) -> settled = 1
#else
  :: phase == RETIRE && !phase_aged && (up || lie != DOWN) -> settled = 1
#endif
  :: else -> wait_or_step()
  fi
}

/* With -DUNTIMED a tick may come at any moment, and a step waits only for acknowledgements.
 * This allows more runs in far fewer states. */
inline abstract_time() {
#ifdef UNTIMED
  settled = 1; phase_aged = 1; lagging = 0; draining = 0; ticks = 0; silent = silent & 3; skipped = skipped & 3;
  behind = behind & 3
#else
  skip
#endif
}

inline look() {
  was_up = up; healthy = steady & (ACKED(0) | ACKED(1) << 1);
  if :: phase == STABLE -> start() :: else -> advance() fi;
  printf("look %d %d %d %d %d %d\n", lie, requested, phase, older, newest, late);
  check(stays_local, up == was_up && (steady & healthy) == healthy);
  lie = 0; requested = 0; waiting = 0; late = 0; was_up = 0; healthy = 0
}

inline tick() {
  printf("tick\n");
  if :: final_wait == RUNNING -> final_wait = OVER :: else fi;
  draining = 0; settled = 0; rotation_aged = 1; phase_aged = phase == RETIRE; ticks++;
  check(ends_in_time, ticks <= MAX_TICKS)
}

/* Installs the latest assignment and reports the result. */
inline apply(w) {
  if :: w == 0 -> absent = 0 :: else fi;
#ifndef ACCEPT_RETIRED
  refusing[w] = older < oldest[w];
#endif
  if
  :: refusing[w] ->                     /* keep the held keys instead of installing retired ones */
     if :: !running[w] -> installed[w] = 0; sending[w] = 0 :: else fi;
     if :: newest >= oldest[w] -> installed[w] = installed[w] | BIT(newest) :: else fi;
     if :: CURRENT >= oldest[w] -> sending[w] = CURRENT :: else fi
  :: else -> installed[w] = LIVE; sending[w] = CURRENT
  fi;
  check(never_returns, (installed[w] & (BIT(oldest[w]) - 1)) == 0);
  do :: installed[w] && !IN(installed[w], oldest[w]) -> oldest[w]++ :: else -> break od;
  running[w] = 1; reported = reported | BIT(w); settled = 0;
  if :: !refusing[w] -> steady = steady | BIT(w) :: else fi;
  printf("apply %d %d %d\n", w, installed[w], sending[w]);
  check(receivable, steady != 3 || (HEARS(0, 1) && HEARS(1, 0)))
}

/* The kernel refuses the assignment and keeps its state, so traffic has to continue. */
inline fail(w) { printf("fail %d\n", w); reported = reported | BIT(w); settled = 0 }

inline lack_network() { apply(0); printf("absent 0\n"); absent = 1; steady = steady & ~1 }

inline new_leader() { reported = 0; forget_timers(); ticks = 0 }

/* A crash leaves the kernel and the disk unchanged. The process's keys matter only when refusing epochs. */
inline crash(w) {
  reported = reported & ~BIT(w); settled = 0;
  if
  :: rolled_back -> printf("crash %d\n", w); running[w] = 0; refusing[w] = 0; steady = steady & ~BIT(w)
  :: else -> printf("register %d\n", w)
  fi
}

/* Traffic has to continue through a rollback if both workers had finished the same rotation. */
inline roll_back() {
  printf("rollback\n");
  if :: installed[0] != installed[1] || installed[0] != BIT(oldest[0]) -> steady = 0 :: else fi;
  rolled_back = 1; deferred = 0; older = 1; newest = 1; rotation_aged = 0; enter(STABLE); behind = 0; new_leader()
}

#define EVENT(body) d_step { body; abstract_time() }

#define WORKER(w) \
  :: EVENT(IN(up, w) -> apply(w)) \
  :: EVENT(MAY_FAIL && IN(up, w) -> FAIL; crash(w)) \
  :: EVENT(MAY_FAIL && IN(up, w) && !rolled_back -> FAIL; fail(w)) \
  :: EVENT(MAY_FAIL && IN(up, w) -> FAIL; printf("down %d\n", w); mark_down(BIT(w)); settled = 0) \
  :: EVENT(!IN(up, w) -> printf("register %d\n", w); up = up | BIT(w); settled = 0)

#define LOOK(said, asked) \
  :: EVENT((phase == STABLE -> rotations < ROTATIONS : !asked) -> lie = said; requested = asked; look())

active proctype swarm() {
end:
  do
  WORKER(0)
  WORKER(1)
#if defined(UNTIMED) || defined(FAULTS)  /* in the timed search, RETIRED_ALL stands for any report that ends a wait */
  :: EVENT(MAY_FAIL && IN(up, 0) && !rolled_back -> FAIL; lack_network())
  :: EVENT(!deferred && rotations < ROTATIONS -> printf("orphan\n"); deferred = 1)
#endif
  LOOK(NO_REPORT, 0)
  LOOK(OLD_EPOCH, 0)
  LOOK(ACKNOWLEDGE, 0)
  LOOK(RETIRED_ALL, 0)
  LOOK(DOWN, 0)
  LOOK(NO_REPORT, 1)
  :: EVENT(settled && phase != STABLE -> tick())
  :: EVENT(MAY_FAIL -> FAIL; printf("leader\n"); new_leader())
  :: EVENT(!rolled_back && !absent && rotations < ROTATIONS &&
           (oldest[0] > 1 || oldest[1] > 1 || phase == RETIRE) -> roll_back())
  od
}
