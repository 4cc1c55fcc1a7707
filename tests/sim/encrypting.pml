/* A model of encrypting a running network: core/network/changes/steps.py, manager/network/steps.py and
 * worker/network/keys/switched_networks.py.
 *
 * Two workers are arbitrarily slow: one may apply an assignment long after it was replaced. Workers restart, are
 * marked down and are removed, the leader changes, the operator cancels, and the managers' state is restored to the
 * plain network. ESP is blocked until `unblock`. Each look of the leader outlasts the grace period.
 *
 * Each property is an assertion, and each switch adds a fault that violates one:
 *
 *   receivable     no worker sends what the other cannot receive        -DWITHOUT_PROBES, -DRETIRE_EARLY
 *   no_plaintext   "encrypted" means that no worker has a plain tunnel  -DFORGET_DOWN
 *   never_back     a worker that has switched never sends plaintext     -DOBEY_RESTORE
 *
 * rotation_model.py runs the searches. test_encrypting_model.py replays the printed lines against the code.
 */
#ifndef REQUESTS
#define REQUESTS 2
#endif
#ifdef FAULTS           /* random runs limit faults so that the steps progress; a search has no limit */
byte faults;
#define MAY_FAIL (faults < FAULTS && phase != OFF)
#define FAIL faults++
#define MAY_RESTORE (FAULTS % 3 == 0)
#else
#define MAY_FAIL true
#define FAIL skip
#define MAY_RESTORE true
#endif

#define OFF 0           /* the phases; the first four are also a worker's stages */
#define PREPARE 1
#define SWITCH 2
#define RETIRE 3
#define INCOMPLETE 4
#define ON 5
#define STAGE (phase > RETIRE -> RETIRE : phase)

#define BIT(n) (1 << (n))
#define IN(set, w) (((set) & BIT(w)) != 0)

/* The replicated state. `exists` and `up` are sets of workers. */
byte phase, exists = 3, up = 3, missed;

/* The leader's memory: the workers whose report has the current step, hears the other, or refuses plaintext. */
byte acked, hearing, refusing;

/* Workers. `told` is the stage in a worker's assignment, and `current` says that its step is the current one. */
byte told[2], stage[2], applied[2], current = 3;

/* Bookkeeping of the model. `steady` is false once a worker was down or the state restored. */
bit blocked = 1, steady = 1, restored;
byte requests;

/* Scratch variables: zero between two events. */
byte before;
bit receivable, no_plaintext, never_back;

inline check(property, holds) { property = (holds); assert(property); property = 0 }

#define SENDS_ESP(w) (stage[w] >= SWITCH)
#define DELIVERS(a, b) (SENDS_ESP(a) -> !blocked && stage[b] != OFF : stage[b] != RETIRE)
#define ALL(set) ((up & (set)) == up)
#define IS_SAFE(w) (!IN(exists, w) || stage[w] == RETIRE)

inline enter(next) { phase = next; acked = 0; hearing = 0; current = 0 }

inline finish() {
#ifdef FORGET_DOWN
  missed = 0;
#endif
  phase = (missed -> INCOMPLETE : ON)
}

inline look() {
  do
  :: phase == OFF && (up & refusing) -> enter(PREPARE)
#ifdef WITHOUT_PROBES
  :: phase == PREPARE && ALL(acked) -> enter(SWITCH)
#else
  :: phase == PREPARE && ALL(acked) && (up != 3 || hearing == 3) -> enter(SWITCH)
#endif
#ifdef RETIRE_EARLY
  :: phase == SWITCH -> enter(RETIRE)
#else
  :: phase == SWITCH && ALL(acked) -> enter(RETIRE)
#endif
  :: phase == RETIRE && ALL(acked) -> missed = exists & ~acked; finish()
  :: phase == INCOMPLETE && missed != (missed & exists & ~acked) -> missed = missed & exists & ~acked; finish()
  :: else -> break
  od;
  printf("look %d %d\n", phase, missed);
  check(no_plaintext, phase != ON || (IS_SAFE(0) && IS_SAFE(1)))
}

inline receive(w) { printf("receive %d\n", w); told[w] = STAGE; current = current | BIT(w) }

#define PUT(set, w, holds) set = (set & ~BIT(w)) | (holds) << w

/* A greeting arrives if both have the encrypted tunnel and were told to prepare. */
#define HEARS (!blocked && applied[0] == PREPARE && applied[1] == PREPARE)

inline apply(w) {
  before = stage[w]; applied[w] = told[w];
#ifdef OBEY_RESTORE
  stage[w] = told[w];
#else
  stage[w] = (before >= SWITCH && before > told[w] -> before : told[w]);
#endif
  PUT(acked, w, IN(current, w)); PUT(hearing, w, HEARS); PUT(refusing, w, stage[w] > told[w]);
  printf("apply %d %d %d\n", w, stage[w], HEARS);
  check(never_back, before < SWITCH || stage[w] >= before);
  check(receivable, !steady || (DELIVERS(0, 1) && DELIVERS(1, 0)));
  before = 0
}

inline forget(set) { acked = acked & ~set; hearing = hearing & ~set; refusing = refusing & ~set }

inline restore() {
  printf("restore\n");
  restored = 1; steady = 0; missed = 0; enter(OFF); forget(3);
  told[0] = OFF; told[1] = OFF          /* the sessions of the previous managers have ended */
}

#define WORKER(w) \
  :: d_step { IN(up, w) -> receive(w) } \
  :: d_step { IN(up, w) -> apply(w) } \
  :: d_step { MAY_FAIL && IN(up, w) -> FAIL; printf("register %d\n", w); forget(BIT(w)) } \
  :: d_step { MAY_FAIL && IN(up, w) -> FAIL; printf("down %d\n", w); up = up & ~BIT(w); steady = 0 } \
  :: d_step { IN(exists & ~up, w) -> printf("register %d\n", w); up = up | BIT(w); forget(BIT(w)) } \
  :: d_step { MAY_FAIL && IN(exists & ~up, w) && w == 1 -> FAIL; printf("remove %d\n", w); exists = 1 }

active proctype swarm() {
end:
  do
  WORKER(0)
  WORKER(1)
  :: d_step { look() }
  :: d_step { phase == OFF && requests < REQUESTS -> printf("request\n"); requests++; enter(PREPARE) }
  :: d_step { MAY_FAIL && phase == PREPARE -> FAIL; printf("cancel\n"); phase = OFF }
  :: d_step { blocked -> blocked = 0 }
  :: d_step { MAY_FAIL -> FAIL; printf("leader\n"); forget(3) }
  :: d_step { MAY_RESTORE && !restored && phase >= SWITCH -> restore() }
  od
}
