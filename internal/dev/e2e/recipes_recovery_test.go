//go:build e2e

package e2e

import (
	"syscall"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

var recoveryScenarios = map[string]scenario{
	"Replace a lost disk": func(r *rehearsal) {
		requirePrograms(r.t, "findmnt")
		r.start(3)
		r.runThrough("findmnt")
		r.run("rm -r /var/lib/starling")
		r.finishRecovery()
	},
	"Recover from lost files": func(r *rehearsal) {
		r.start(3)
		r.run("rm /var/lib/starling/engine/*.mem")
		r.await("! curl http://127.0.0.1:8703/readyz")
		r.nodes[2].Restart()
		r.finishRecovery()
	},
	"Replace a lost machine": func(r *rehearsal) {
		r.start(3)
		r.killNode(r.nodes[2])
		clustertest.StartAll(r.nodes[5])
		r.await("starling cluster replace n3 n6 --dry-run")
		r.finishRecovery()
	},
	"Remove a lost node": func(r *rehearsal) {
		r.start(4)
		r.killNode(r.nodes[2])
		r.finishRecovery()
	},
	"Recover from the loss of a majority": func(r *rehearsal) {
		r.start(3)
		r.nodes[0].Stop()
		r.run("STARLING_ENDPOINT=127.0.0.1:8702; starling put carts/missed 'not on n1'")
		r.want = r.readData()
		r.createBackup()
		r.nodes[1].Kill()
		r.nodes[2].Kill()
		r.nodes[0].Start()
		r.await("STARLING_ENDPOINT=127.0.0.1:8701; starling cluster")
		r.runThrough("--minority")
		clustertest.StartAll(r.nodes[3:5]...)
		r.await("starling cluster ok-to-stop")
		r.run("starling backup restore /backup/shop")
		r.finishRecovery()
	},
	"When every replica is lost": func(r *rehearsal) {
		r.start(3, "--default-n=1")
		id := r.createBackup()
		r.nodes[2].Stop()
		r.run("rm -r /var/lib/starling")
		r.nodes[2].Start("--rejoin-empty")
		r.await("starling doctor | grep 'data was lost'")
		if r.readData() == r.want {
			r.t.Fatal("the lost disk held no sample data")
		}
		r.runThrough("backup list")
		r.run("starling backup restore /backup/shop --at " + id)
	},
	"Unblock a topology change": func(r *rehearsal) {
		r.start(3, "--join=manual")
		clustertest.StartAll(r.nodes[3])
		r.await("starling cluster join n4 --yes")
		r.killNode(r.nodes[2])
		r.runRest()
		clustertest.StartAll(r.nodes[2])
		r.run("starling cluster ok-to-stop --wait 1h")
		r.finishRecovery()
	},
	"Recover from a disk rollback": func(r *rehearsal) {
		r.start(3)
		n3 := r.nodes[2]
		r.copyDisks(".", n3)
		n3.Restart()
		r.changeData()
		n3.Stop()
		r.run("rm -r /var/lib/starling; mv n3 /var/lib/starling")
		n3.Start()
		r.finishRecovery()
	},
	"Bring back a removed node": func(r *rehearsal) {
		r.start(3)
		r.nodes[2].Stop()
		r.changeData()
		r.retireNode()
		r.finishRecovery()
	},
	"Review quarantined records": func(r *rehearsal) {
		r.start(3)
		r.run("starling delete carts/ann --w all")
		r.nodes[0].Stop()
		r.nodes[1].Stop()
		r.run("for key in ann unwanted; do starling put carts/$key milk --blind --w 1 --endpoint 127.0.0.1:8703; done")
		r.nodes[2].Stop()
		clustertest.StartAll(r.nodes[:2]...)
		r.retireNode()
		r.runRest() // before the join, which would restore these records automatically
		r.run("starling cluster join n3 --wait --yes")
		r.finishRecovery()
	},
	"Make a staging copy": func(r *rehearsal) {
		requirePrograms(r.t, "openssl")
		r.start(3)
		originals := r.nodes[:3]
		r.switchCluster(3)
		r.copyDisks(r.cluster.Dir, originals...)
		r.runThrough("openssl")
		clustertest.StartAll(r.nodes[:3]...)
		r.run("STARLING_SECRET_FILE=/etc/starling/secret")
		r.finishRecovery()
		r.expectData(r.want)
		r.run("starling put carts/ann staging --w all; unset STARLING_SECRET_FILE")
		r.term.env = append(r.term.env, "ORIGINAL="+originals[0].Listen)
		r.run("STARLING_ENDPOINT=$ORIGINAL")
	},
}

// finishRecovery runs the remaining commands, and waits until all replicas agree. A quorum read alone would hide an empty replica.
func (r *rehearsal) finishRecovery() {
	r.t.Helper()
	r.runRest()
	r.await("starling status --replicas")
}

// killNode kills a node, and waits until the cluster has noticed.
func (r *rehearsal) killNode(n *clustertest.Node) {
	n.Kill()
	r.await("starling status | grep -E '^" + n.Name + " .*(down|dead)'")
}

// copyDisks copies the data directories of running nodes as they are at one instant.
func (r *rehearsal) copyDisks(to string, nodes ...*clustertest.Node) {
	for _, n := range nodes {
		n.Signal(syscall.SIGSTOP)
	}
	for _, n := range nodes {
		r.run("cp -a '" + n.DataDir() + "' '" + to + "'")
	}
	for _, n := range nodes {
		n.Signal(syscall.SIGCONT)
	}
}

// retireNode removes the stopped node n3 from the cluster, and starts it until it runs as a new node.
func (r *rehearsal) retireNode() {
	n3 := r.nodes[2]
	r.run("starling cluster remove n3 --wait --yes")
	n3.Start()
	clustertest.Await(r.t, "the removed node exits", func() bool { return !n3.Running() })
	clustertest.StartAll(n3)
	r.await("starling cluster join n3 --dry-run")
}
