// Package drain executes operator plans: draining a node and rebalancing sessions.
//
// A plan, with its steps and their states, is a record in the directory. The directory's leader
// runs one driver per active plan. In each iteration the driver observes the cluster, calls the
// pure function decide, and acts on the result: it updates the record, starts migrations, or asks
// the draining node to evacuate the blocks that no other node holds. Migrations and evacuations run
// on their own nodes, so a new leader can continue from the record alone.
//
// A plan pauses while a node that it needs is down, and ends as done, failed or cancelled. A drain
// is done when its node is safe to stop: its sessions, session backups and Raft vote have
// moved. Blocks are only offered, by worth and within a time limit, and the result lists those that
// were left. A drained node keeps serving reads until it is stopped.
package drain
