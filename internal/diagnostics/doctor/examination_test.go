package doctor

import (
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/node/api/schema"
)

var now = time.Date(2026, 12, 20, 12, 0, 0, 0, time.UTC)

// healthyState returns the state of a healthy three-node cluster.
func healthyState() State {
	s := State{Cluster: schema.Cluster{Node: "n1"}}
	s.Layout = &schema.Layout{Partitions: make([][]string, 1024), Copies: schema.Copies{Wanted: 3, Fewest: 3}}
	s.Repairs, s.Unresponsive = make(map[string]schema.RepairState), make(map[string]string)
	for i, name := range []string{"n1", "n2", "n3"} {
		s.Nodes = append(s.Nodes, schema.Node{Name: name, Member: true, Alive: true, Store: "ok"})
		clean := 12.0
		s.Repairs[name] = schema.RepairState{
			Node: name, Sync: schema.SyncState{Registered: true, Partitions: 1024}, OldestClean: &clean,
			Machine: &schema.Machine{
				OpenFiles: 1 << 16, FilesNeeded: 4096, DiskFree: 64e9, DiskMinimum: 2e9, Sync: 0.0011, ClockAhead: 0.002 * float64(i),
				Uptime:            3600,
				CertificateExpiry: now.Add(time.Hour), // must cause no warning, because the node renews its own certificate
			},
			Backup: &schema.BackupInfo{Time: now.Add(-6 * time.Hour), Complete: true},
		}
	}
	return s
}

const healthySummary = "ok    clocks within 4 ms; syncs 1.1 ms; 3 of 3 copies of every partition; backup 6 h old"

// killNode marks node i of s as down.
func killNode(s *State, i int) {
	s.Nodes[i].Alive = false
	delete(s.Repairs, s.Nodes[i].Name)
	s.Layout.Copies.Fewest--
}

// TestExamine checks the finding for each single fault. Symptoms with a common cause must produce only one
// finding.
func TestExamine(t *testing.T) {
	const late = " is late (it seems to be running, but does not respond in time): check its load, its disk and its network"
	unreached := func(s *State, by int, u schema.UnreachablePeer) {
		m := s.Repairs[s.Nodes[by].Name].Machine
		m.Unreachable = append(m.Unreachable, u)
	}
	change := func(s *State, name string, fn func(*schema.RepairState)) {
		r := s.Repairs[name]
		fn(&r)
		s.Repairs[name] = r
	}
	for want, injectFault := range map[string]func(*State){
		"": func(*State) {},
		"FAIL  n3 is down: start it, with --rejoin-empty if its disk is lost; " +
			"or, if it will not return: starling cluster remove n3": func(s *State) {
			killNode(s, 2)
			unreached(s, 0, schema.UnreachablePeer{Node: "n3", Reason: schema.UnreachableRefused})
		},
		"FAIL  n3 is down: start it, with --rejoin-empty if its disk is lost; " +
			"or, if it will not return: starling cluster replace n3 n9": func(s *State) {
			killNode(s, 2)
			s.Nodes = append(s.Nodes, schema.Node{Name: "n9", Alive: true})
		},
		"FAIL  n3 is down and has blocked tombstone garbage collection for 3 days: " +
			"start it, with --rejoin-empty if its disk is lost; or, if it will not return: starling cluster remove n3": func(s *State) {
			killNode(s, 2)
			change(s, "n1", func(r *schema.RepairState) {
				r.Reap = schema.ReapState{Waiting: 5 * 86400, Blocked: 3 * 86400, Missing: []string{"n3"}}
			})
		},
		"FAIL  n3 is down: if it is running, check the network; otherwise, start it, with --rejoin-empty if its disk is lost; " +
			"or, if it will not return: starling cluster remove n3": func(s *State) {
			killNode(s, 2)
			unreached(s, 0, schema.UnreachablePeer{Node: "n3", Reason: schema.UnreachableSilent})
		},
		"FAIL  n2 runs a release that cannot share a cluster with that of n1: " +
			"upgrade one release at a time, and run 0.8 on every node before 0.9 on any": func(s *State) {
			unreached(s, 0, schema.UnreachablePeer{Node: "n2", Reason: schema.UnreachableVersion})
		},
		"FAIL  n2 cannot be reached by n1, n3 at 10.0.0.2:8901: open the port, or set --advertise-host": func(s *State) {
			unreached(s, 0, schema.UnreachablePeer{Node: "n2", Address: "10.0.0.2:8901", Reason: schema.UnreachableSilent})
			unreached(s, 2, schema.UnreachablePeer{Node: "n2", Address: "10.0.0.2:8901", Reason: schema.UnreachableSilent})
		},
		"FAIL  n2 cannot be reached by n3 at 10.0.0.9:8901: open the port, or set --advertise-host": func(s *State) {
			unreached(s, 2, schema.UnreachablePeer{Node: "n2", Address: "10.0.0.9:8901", Reason: schema.UnreachableRefused, Inbound: true})
		},
		// n2 refuses connections, but gossip still lists it as alive.
		"FAIL  n2 is down: start it, with --rejoin-empty if its disk is lost; " +
			"or, if it will not return: starling cluster remove n2": func(s *State) {
			unreached(s, 0, schema.UnreachablePeer{Node: "n2", Address: "10.0.0.2:8901", Reason: schema.UnreachableRefused})
		},
		"FAIL  n3" + late: func(s *State) { // gossip has given up on n3, but n1 is still connected to it
			killNode(s, 2)
			s.Nodes[2].Late = true
		},
		"FAIL  n2" + late: func(s *State) { // only n3 has evidence of the process
			killNode(s, 1)
			unreached(s, 0, schema.UnreachablePeer{Node: "n2", Reason: schema.UnreachableSilent})
			unreached(s, 2, schema.UnreachablePeer{Node: "n2", Reason: schema.UnreachableTimeout})
		},
		"WARN  n2" + late: func(s *State) {
			delete(s.Repairs, "n2")
			s.Nodes[1].Late, s.Unresponsive["n2"] = true, "no data for 5s"
		},
		"FAIL  n3 cannot be reached by n1 at 10.0.0.9:8901: open the port, or set --advertise-host": func(s *State) {
			killNode(s, 2)
			s.Nodes[2].Late = true
			unreached(s, 0, schema.UnreachablePeer{Node: "n3", Address: "10.0.0.9:8901", Reason: schema.UnreachableRefused, Inbound: true})
		},
		"WARN  a round trip between east and west takes 625 ms: " +
			"check the link and the load, and keep round trips at or below 400 ms": func(s *State) {
			spreadOverZones(s, 0.625)
		},
		"WARN  the home (leader) keeps changing in 2 partitions, which n1 and n2 took over repeatedly in the last few minutes: " +
			"look for an overloaded node, a slow disk or packet loss": func(s *State) {
			change(s, "n1", func(r *schema.RepairState) { r.UnstableHomes = []int{4, 9} })
			change(s, "n2", func(r *schema.RepairState) { r.UnstableHomes = []int{4} })
		},
		"WARN  packets are lost between n2 and n1, n3: open the gossip port for UDP in both directions": func(s *State) {
			s.Repairs["n1"].Machine.GossipBlocked = []string{"n2"}
			s.Repairs["n2"].Machine.GossipBlocked = []string{"n1", "n3"}
			s.Repairs["n3"].Machine.GossipBlocked = []string{"n2"}
		},
		"FAIL  n3 has a different cluster secret than n1, n2: copy the secret file of n1 to n3": func(s *State) {
			killNode(s, 2)
			unreached(s, 0, schema.UnreachablePeer{Node: "n3", Reason: schema.UnreachableSecret})
			unreached(s, 1, schema.UnreachablePeer{Node: "n3", Reason: schema.UnreachableSecret})
		},
		"FAIL  n1 has a different cluster secret than n2, n3: copy the secret file of n2 to n1": func(s *State) { // n1 is the queried node
			killNode(s, 1)
			killNode(s, 2)
			unreached(s, 0, schema.UnreachablePeer{Node: "n2", Reason: schema.UnreachableSecret})
			unreached(s, 0, schema.UnreachablePeer{Node: "n3", Reason: schema.UnreachableSecret})
		},
		"FAIL  n1 has found a second cluster with the same node ids at 192.0.2.1:9001, and does not contact it: " +
			"give the copies a new cluster secret; or, if this cluster has moved, stop the nodes on its old disks, " +
			"and restart the missing members with new seeds": func(s *State) {
			s.Repairs["n1"].Machine.OtherCluster = "192.0.2.1:9001"
		},
		"FAIL  n3 is down: it came back without its data, and was rejected: " +
			"mount its disk and start it; or, if the disk is lost, start it with --rejoin-empty": func(s *State) {
			killNode(s, 2)
			s.Repairs["n1"].Machine.NameConflicts = []string{"n3"}
		},
		"WARN  the clock of n2 is 2m0s behind: correct it, and enable NTP": func(s *State) { s.Nodes[1].ClockOffset = -120.2 },
		"WARN  the certificate of n2 expires in 23 h: write a new one to /etc/starling/cert.pem": func(s *State) {
			m := s.Repairs["n2"].Machine
			m.CertificateFile, m.CertificateExpiry = "/etc/starling/cert.pem", now.Add(23*time.Hour+time.Minute)
		},
		"FAIL  the certificate of n2 has expired, so HTTPS clients reject it: write a new one to cert.pem": func(s *State) {
			m := s.Repairs["n2"].Machine
			m.CertificateFile, m.CertificateExpiry = "cert.pem", now.Add(-time.Second)
		},
		"WARN  n3 may open 1,024 files, and needs 4,096: set LimitNOFILE=65536 in its systemd unit, or ulimit -n 65536": func(s *State) {
			s.Repairs["n3"].Machine.OpenFiles = 1024
		},
		"WARN  the disk of n3 is nearly full: 5.0 GB are free, and below 2.0 GB it refuses writes: " + MoreSpace: func(s *State) {
			s.Repairs["n3"].Machine.DiskFree = 5e9
		},
		"FAIL  n3 refuses writes: 1.0 GB are free on its disk, and it needs 2.0 GB: free some space, or enlarge the disk": func(s *State) {
			s.Repairs["n3"].Machine.DiskFree = 1e9
			s.Nodes[2].Store, s.Nodes[2].Problems = "full", []string{"storage: full, 1000000000 bytes free"}
		},
		"WARN  writes are slow on n1: an fsync takes 201.5 ms: give it a faster or dedicated disk": func(s *State) {
			s.Repairs["n1"].Machine.Sync = 0.2015
		},
		"WARN  n2 is catching up because its disk was emptied or rolled back: " +
			"it does not count toward read quorums in 7 of 1,024 partitions: keep the other nodes running": func(s *State) {
			change(s, "n2", func(r *schema.RepairState) { r.Sync.CatchingUp, r.Sync.Cause = 7, "set back" })
		},
		"WARN  n2 has 2 records in quarantine, waiting for an operator's decision: starling quarantine": func(s *State) {
			change(s, "n2", func(r *schema.RepairState) { r.Quarantined = 2 })
		},
		"WARN  the last restore point is 3 h old: see the log of starling backup follow": func(s *State) {
			change(s, "n2", func(r *schema.RepairState) {
				r.Backup = &schema.BackupInfo{Time: now, Complete: true, Point: new(now.Add(-3 * time.Hour))}
			})
		},
		"WARN  the last backup is 3 days old: run starling backup create, and find out why it did not run": func(s *State) {
			for name := range s.Repairs {
				change(s, name, func(r *schema.RepairState) {
					r.Backup = &schema.BackupInfo{Time: now.Add(-73 * time.Hour), Complete: true}
				})
			}
		},
		"WARN  the last backup may be incomplete because a member was down: run starling backup create when all members are up": func(s *State) {
			change(s, "n2", func(r *schema.RepairState) { r.Backup = &schema.BackupInfo{Time: now.Add(-time.Hour)} })
		},
		"WARN  n1 has not completed a clean anti-entropy comparison for 3 h: starling repair": func(s *State) {
			age := 3 * 3600.0
			change(s, "n1", func(r *schema.RepairState) { r.OldestClean = &age })
		},
		"WARN  n1 has not completed a clean anti-entropy comparison for 4 h: starling repair": func(s *State) {
			change(s, "n1", func(r *schema.RepairState) { r.OldestClean, r.Unmatched = nil, 4*3600 })
		},
		"WARN  n2 has not fetched 7 writes from n1 for 2 h: check the log of n2": func(s *State) {
			change(s, "n1", func(r *schema.RepairState) { r.Hints = []schema.HintState{{Node: "n2", Count: 7, Oldest: 7300}} })
		},
		"WARN  rebalancing (n4 joins) has made no progress for 5 min: starling cluster": func(s *State) {
			s.Change = &schema.Change{Description: "n4 joins", Phase: schema.PhaseCopy, StalledSeconds: 300}
		},
	} {
		s := healthyState()
		injectFault(&s)
		found := Examine(s, now)
		lines := make([]string, len(found))
		for i, f := range found {
			if lines[i] = f.String(); f.Level > OK && !slices.Contains(Rows, f.Row) {
				t.Errorf("%s: no row %q", f, f.Row)
			}
		}
		got := strings.Join(lines[:len(lines)-1], "\n")
		if got != want || want == "" && lines[0] != healthySummary {
			t.Errorf("found\n%s\nwant\n%s", strings.Join(lines, "\n"), want)
		}
	}
}

func TestPendingHintsAreNotSummarizedAsFullCopies(t *testing.T) {
	s := healthyState()
	report := s.Repairs["n1"]
	report.Hints = []schema.HintState{{Node: "n3", Count: 40000, Oldest: 1}}
	s.Repairs["n1"] = report
	if found := Examine(s, now); len(found) != 1 || strings.Contains(found[0].Text, "copies") {
		t.Errorf("found %v", found)
	}
}

// spreadOverZones puts n3 at a distance from the other nodes. Node n2 is overloaded, and measures far too much.
func spreadOverZones(s *State, seconds float64) {
	s.Nodes[0].Zone, s.Repairs["n1"].Machine.RoundTrips = "west", map[string]float64{"east": seconds}
	s.Nodes[1].Zone, s.Repairs["n2"].Machine.RoundTrips = "west", map[string]float64{"east": 3}
	s.Nodes[2].Zone, s.Repairs["n3"].Machine.RoundTrips = "east", map[string]float64{"west": seconds}
}

func TestSummaryShowsRoundTrips(t *testing.T) {
	s := healthyState()
	spreadOverZones(&s, 0.25)
	if found := Examine(s, now); len(found) != 1 || !strings.Contains(found[0].Text, "; round trips between zones up to 250 ms; ") {
		t.Errorf("%v", found)
	}
}

// For a few seconds after a node is killed, gossip still lists it as alive, and the layout still counts its copies.
func TestSummaryCountsNoCopiesOfASilentMember(t *testing.T) {
	s := healthyState()
	delete(s.Repairs, "n3")
	s.Repairs["n1"].Machine.Unreachable = []schema.UnreachablePeer{{Node: "n3", Reason: schema.UnreachableRefused}}
	if found := Examine(s, now); len(found) != 2 || found[0].Row != NodeDown || strings.Contains(found[1].Text, "copies") {
		t.Errorf("%v", found)
	}
}

// Findings that make requests fail must come first, and the summary of what is healthy last.
func TestWorstFirst(t *testing.T) {
	s := healthyState()
	s.Repairs["n1"].Machine.OpenFiles = 600
	killNode(&s, 1)
	killNode(&s, 2)
	s.Layout.Copies.BelowQuorum = 1024
	found := Examine(s, now)
	for _, f := range found {
		if strings.Contains(f.Remedy, "remove") {
			t.Errorf("removal is suggested although the queried node may be the partitioned one: %v", f)
		}
	}
	rows := make([]Row, len(found))
	for i, f := range found {
		rows[i] = f.Row
	}
	if want := []Row{RequestsRefused, NodeDown, NodeDown, OpenFiles, ""}; !slices.Equal(rows, want) {
		t.Errorf("%v, want %v", rows, want)
	}
}

// Whether a backup counts as old depends on the interval between the last two backups.
func TestWeeklyBackups(t *testing.T) {
	week := 7 * 24 * time.Hour
	for age, old := range map[time.Duration]bool{week: false, 3 * week: true} {
		s := healthyState()
		before := now.Add(-age - week)
		for name, r := range s.Repairs {
			r.Backup = &schema.BackupInfo{Time: now.Add(-age), Previous: &before, Complete: true}
			s.Repairs[name] = r
		}
		if found := Examine(s, now); (found[0].Row == Backup) != old {
			t.Errorf("%v old: %v", age, found)
		}
	}
}

// The table in docs/runbook.md must have exactly the entries of Rows, in the same order.
func TestRunbook(t *testing.T) {
	text, err := os.ReadFile("../../../docs/runbook.md")
	if err != nil {
		t.Fatal(err)
	}
	anchors := regexp.MustCompile(`(?m)^\| <a id="([a-z-]+)"></a>`).FindAllSubmatch(text, -1)
	rows := make([]Row, len(anchors))
	for i, m := range anchors {
		rows[i] = Row(m[1])
	}
	if !slices.Equal(rows, Rows) {
		t.Errorf("docs/runbook.md has the rows\n%v, want\n%v", rows, Rows)
	}
}

func TestListNonLinearizable(t *testing.T) {
	s := State{Repairs: map[string]schema.RepairState{
		"n1": {WithoutHomes: map[string]string{"redis-0": "", "redis-1": ""}},
		"n2": {WithoutHomes: map[string]string{"redis-0": "", "redis-1": "w=1: no"}},
		"n3": {},
	}}
	want := []string{
		"redis-0 is not linearizable, so concurrent increments may return the same number: " +
			"starling bucket set redis-0 --home fixes that permanently",
		"redis-1 is not linearizable, so concurrent increments may return the same number: w=1: no",
	}
	if got := ListNonLinearizable(s); !slices.Equal(got, want) {
		t.Errorf("%q, want %q", got, want)
	}
}

func TestSuggestsReplicasOnly(t *testing.T) {
	s := healthyState()
	killNode(&s, 2)
	for _, avoidable := range [][]string{nil, {"carts", "sessions"}} {
		r := s.Repairs["n1"]
		r.Reap = schema.ReapState{Blocked: 60, Missing: []string{"n3"}, Avoidable: avoidable}
		s.Repairs["n1"] = r
		suggests := func(f Finding) bool { return strings.HasSuffix(f.Remedy, "starling bucket set carts --replicas-only") }
		if found := Examine(s, now); slices.ContainsFunc(found, suggests) != (avoidable != nil) {
			t.Errorf("with the buckets %q: %v", avoidable, found)
		}
	}
}
