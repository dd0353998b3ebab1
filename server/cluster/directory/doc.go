// Package directory runs the local replica of the cluster directory, which records nodes,
// namespaces, sessions, plans and claims (block locations).
//
// The state machine is in the state subpackage. This package replicates it with hashicorp/raft:
//
//   - Directory.Read serves possibly stale reads from local memory, so cache lookups never wait for
//     Raft. ReadLatest is linearizable and works only on the leader.
//   - Directory.Propose forwards a command to the leader and retries until its outcome is known.
//   - Claimer keeps this node's claims in sync with what it holds.
//   - The leader manages the set of voters (leader.go), and transfers the leadership to a voter that more nodes can
//     reach (partition.go). voterchange.go deals with its loss during a change of voters.
//   - StaleReason reports that the replica is cut off or behind (freshness.go).
//   - A replica whose disk hangs or fails isolates itself and restarts Raft when the disk recovers
//     (diskmonitor.go).
//   - Stored data is verified (package raftstore), and replicas compare digests of their state (digest.go).
//     A replica that fails either check is replaced by a new one (rebuild.go).
//   - Recover starts a new cluster from one replica after the quorum is lost.
//
// # Guards around the library
//
// The package uses hashicorp/raft v1.8 and raft-wal as they are published, and works around their
// faults from outside. Each entry below names a guard, the fault that it prevents, and its test.
// After an upgrade of a library, disable a guard and run its test. If the test still passes and
// the library's changes explain why, delete the guard and keep the test.
//
// The follower's log:
//
//   - applyLogRules: a late or repeated request deletes acknowledged entries, applies uncommitted
//     ones or brings back an old configuration (hashicorp/raft#697). Its truncateLog depends on the
//     library's internals. TestFollowerObeysTheLogRules, TestLateSnapshotKeepsAcknowledgedEntries.
//   - checkOnlyMember: the library loads a restored snapshot before it is committed, so a leader that
//     is deposed meanwhile is left behind. TestRestoreNeedsAClusterOfOne.
//   - raftstore.DiscardReplacedLog: after a crash during the installation of a snapshot, the log refuses every
//     further entry. TestLogContinuesAfterAnInterruptedSnapshotInstall.
//
// Elections:
//
//   - deadLeaderWatch: a candidate names a dead leader forever, and refuses all votes.
//     TestLeaderDiesDuringTransfer.
//   - Directory.Leader's test for contact: such a candidate, and a replica whose disk hangs, report a
//     leader that does not work. TestHungReplicaKnowsNoLeader.
//   - electionBackoff: on slow disks, each election is overtaken by the next.
//     TestElectionsBackOffOnSlowDisks.
//   - refusesCandidate: a node that most voters cannot reach is elected. TestPartialPartitionsHeal
//     in package sessions.
//   - campaignIfOnlyVoter: the only voter waits for an election timeout at each start.
//     TestOnlyVoterLeadsAtOnce.
//
// Changes of the voters:
//
//   - passAsVoter: a replica that has missed a promotion refuses that candidate.
//     TestLeaderIsLostWhileAVoteMoves, TestUnknownCandidatesGetOneVotePerTerm.
//   - awaitDemotions: only a demoted follower has the latest entry, so it neither campaigns nor
//     votes. TestLeaderIsLostWhileAVoteMoves, TestDemotionOfAnEarlierTerm.
//   - awaitTermStart: the same happens with the first entry of a term.
//     TestElectionAfterALeaderThatReachedOnlyTheSpare.
//   - errNotAVoter: a replica without a vote accepts the leadership.
//     TestReplicaWithoutAVoteRefusesLeadership.
//
// Replication:
//
//   - rpcsInFlight: with pipelining, a follower that rejects one append stays behind
//     (hashicorp/raft#612). TestFollowerRefusesOneAppend.
//   - awaitContact: the library's backoff delays a returning follower by up to 10 s.
//     TestReturningReplicaCatchesUpPromptly.
//   - isFollowerCatchingUp: the log is compacted while a follower loads a snapshot, so that it needs
//     the next one. TestFollowerFarBehindCatchesUp.
//   - errNoContact: snapshots for a vanished server keep the log from being compacted.
//     TestVanishedServersDoNotHoldTheLog.
//
// Lost and restored volumes, which Raft's algorithm does not allow for:
//
//   - guardHistory and errFollowerIsAhead: voters that were restored from a backup overwrite the
//     committed entries of the others. TestReplicaKeepsWhatARestoredVoterHasLost.
//   - The preface of streamLayer: an empty replica votes in the place of the one that it replaced.
//     TestEmptyReplicaCannotElectAStaleLeader.
//
// Disks:
//
//   - Directory.isolate: a leader whose disk hangs keeps sending heartbeats (hashicorp/raft#503).
//     TestLeaderDiskHangs.
//   - commitTick: a leader cannot commit, because a transfer of leadership hangs
//     (hashicorp/raft#696). TestInterruptedLeadershipTransfer.
//   - diskMonitor hides errors: the library panics if it cannot save its term, or read an entry or a
//     snapshot. TestFollowerCannotSaveItsTerm, TestEntryCannotBeRead, TestRestoredSnapshotCannotBeRead.
//   - snapshotStore lists only the latest snapshot: the library falls back to an older one, which the
//     log no longer continues. TestDamagedStoresNeverReturnWrongData.
//   - Checksums, the manifest and the end mark: raft-wal returns damaged entries, and takes lost ones
//     for a torn write. TestDamagedStoresNeverReturnWrongData.
//   - repairWAL: raft-wal trusts a tail that a failed sync has left only in the page cache, and
//     does not replace a full one after a crash. TestRealLogAfterAFailedWrite,
//     TestFullSegmentIsReplacedAfterARestart.
//
// Shutdown:
//
//   - awaitRaft and drainCalls: the library's futures cannot be cancelled, and get no answer on a
//     hung disk or after a shutdown. TestReadLatestHonorsDeadline, and the leak check in TestMain.
//   - replica.restoring: the library panics if it is shut down during a restore. TestLongRestore.
package directory
