// Package migrate is the state machine of a live session migration. It pre-copies blocks in rounds
// while appends continue, then freezes the session briefly for a final copy and the commit.
//
// Machine is pure: events, which carry the time, go in and actions come out. It runs on the source
// and treats the directory's record as the truth.
//
//	preparing ─► checking ⇄ copying ─► freezing ─► final ⇄ final copy ─► committing ─► done
//	    └────────────┴──────────┴──────────┴──────────┴──────────────────► aborting ─► aborted
//
// # The caller's duties
//
//   - Execute the actions in order. They may be repeated.
//   - Report every change of the record, in log order, as Recorded. Report a successful proposal
//     the same way, even if the record did not change; otherwise send Refused or OutcomeUnknown.
//   - Report the result of each Query and Copy with its Number. Outdated results are ignored.
//   - Send a Tick at least every Limits.RetryDelay.
//   - After a restart, call Resume for each owned session that is migrating. If such a record
//     appears later without a Machine, it comes from a delayed Prepare: resume and cancel it.
//
// If the source fails, ShouldTakeOver determines which node continues.
//
// # Invariants
//
// The directory accepts a commit only from the owner, in the current epoch, for the frozen session
// of this migration. So there is always one owner, even if a Machine misbehaves.
//
// A Machine commits only after the target has confirmed, after the freeze, that it is missing
// nothing. While the commit's outcome is unknown, the session stays frozen and the commit is
// retried. Waiting for a quorum to decide is the only unbounded wait.
package migrate
