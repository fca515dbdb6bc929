//go:build e2e

package chaos

import (
	"bytes"
	"encoding/json"
	"flag"
	"fmt"
	"maps"
	"net/http"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
	"github.com/starling-kv/starling/internal/dev/devcontrol"
	"github.com/starling-kv/starling/internal/link/setup"
)

var linkFull = flag.Bool("link-full", false, "run the tests of links at the sizes in README.md")

const (
	linkedBucket    = "carts"
	linkRoundTripMS = 80

	offeredMetric  = "starling_link_records_offered_total"
	sentMetric     = "starling_link_records_sent_total"
	receivedMetric = "starling_link_records_received_total"
	cpuMetric      = "process_cpu_seconds_total"
)

func chooseLinkSize[T any](short, full T) T {
	if *linkFull {
		return full
	}
	return short
}

// reportTime logs a figure. A missed goal fails no test, because it depends on the machine.
func reportTime(t *testing.T, subject string, took, goal time.Duration) {
	t.Helper()
	verdict := "figure"
	if took > goal {
		verdict = "missed"
	}
	t.Logf("%s: %s: %v (goal: %v)", verdict, subject, took.Round(10*time.Microsecond), goal)
}

// linkSite is one of two linked clusters.
type linkSite struct {
	*standbySite

	name       string
	partitions int
}

func startLinkSite(t *testing.T, name string, size int, flags ...string) *linkSite {
	t.Helper()
	if usual := clustertest.Timeout; *linkFull {
		clustertest.Timeout = 20 * time.Minute
		t.Cleanup(func() { clustertest.Timeout = usual })
	}
	s := &linkSite{standbySite: newStandbySite(t, size), name: name, partitions: chooseLinkSize(32, 1024)}
	s.Redis = false
	for _, n := range s.nodes {
		n.Name = name + "-" + n.Name
		n.Flags = append([]string{"--dev-faults=" + s.DataDir("faults"), fmt.Sprint("--partitions=", s.partitions)}, flags...)
	}
	clustertest.StartAll(s.nodes...)
	return s
}

// setLinkCut delays or cuts the connections between two clusters. It uses the nodes' dialers, because they learn each other's
// addresses from heartbeats, and would bypass a proxy.
func setLinkCut(east, west *linkSite, isCut bool) {
	fault := devcontrol.Fault{DelayMS: linkRoundTripMS}
	if isCut {
		fault.Side = 1
	}
	faults := make(map[string]devcontrol.Fault)
	for _, n := range slices.Concat(east.nodes, west.nodes) {
		faults[n.Listen] = fault // only a peer cluster dials a client port
	}
	writeFaults(east, west, faults)
}

// writeFaults replaces the network faults of both clusters, which are given by address.
func writeFaults(east, west *linkSite, faults map[string]devcontrol.Fault) {
	text, err := json.Marshal(map[string]any{"by_address": faults})
	east.check(err)
	east.check(os.WriteFile(east.DataDir("faults"), text, 0o600))
	west.check(os.WriteFile(west.DataDir("faults"), text, 0o600))
	pause(east.T, 300*time.Millisecond) // nodes cache the file
}

// joinBucket follows docs/links.md.
func (s *linkSite) joinBucket(peer *linkSite) {
	setLinkCut(peer, s, false)
	s.check(os.WriteFile(s.DataDir("token"), peer.readOutput(0, "token create --role admin --ttl 24h"), 0o600))
	s.check(os.WriteFile(s.DataDir("ca"), peer.readOutput(0, "ca"), 0o600))
	s.runCommand(fmt.Sprintf("link add %s --from https://%s --peer-token-file %s --peer-ca %s --peer-name %s --name %s",
		linkedBucket, peer.nodes[0].Listen, s.DataDir("token"), s.DataDir("ca"), peer.name, s.name))
	awaitSenders(s, peer)
}

// awaitSenders waits until every node has the link's metrics.
func awaitSenders(sites ...*linkSite) {
	for _, s := range sites {
		for _, n := range s.nodes {
			clustertest.Await(s.T, n.Name+" has started its sender", func() bool {
				_, text := clustertest.Send(http.MethodGet, n.Admin, "/metrics", "")
				return strings.Contains(text, sentMetric)
			})
		}
	}
}

// readOutput returns only the standard output of a command.
func (s *linkSite) readOutput(node int, line string) []byte {
	s.T.Helper()
	var diagnostics bytes.Buffer
	cmd := exec.CommandContext(s.T.Context(), clustertest.Binary, append(strings.Fields(line), "--secret-file="+s.DataDir("secret"))...)
	cmd.Env, cmd.Stderr = append(os.Environ(), "STARLING_ENDPOINT="+s.nodes[node].URL), &diagnostics
	out, err := cmd.Output()
	if err != nil {
		s.T.Errorf("broken: starling %s in %s: %v\n%s", line, s.name, err, &diagnostics)
	}
	return out
}

func (s *linkSite) killNodes() {
	for _, n := range s.nodes {
		n.Kill()
	}
}

func sumMetric(name string, sites ...*linkSite) (sum float64) {
	for _, s := range sites {
		for _, n := range s.nodes {
			sum += n.Metric(name)
		}
	}
	return sum
}

// hasDelivered reports whether the link's status claims that the peer has all writes from before the given time.
func (s *linkSite) hasDelivered(before time.Time) bool {
	var list setup.LinkList
	age := time.Since(before)
	if _, text := clustertest.Send(http.MethodGet, s.nodes[0].Admin, "/v1/links", ""); json.Unmarshal([]byte(text), &list) != nil {
		return false
	}
	return slices.ContainsFunc(list.Links, func(l setup.LinkStatus) bool {
		return l.Outgoing.Obstacle == "" && l.Outgoing.Behind == 0 && l.Outgoing.LagSeconds < age.Seconds()
	})
}

func awaitDelivery(east, west *linkSite) {
	east.T.Helper()
	began := time.Now()
	if !clustertest.Poll(func() bool {
		pause(east.T, 200*time.Millisecond)
		return east.hasDelivered(began) && west.hasDelivered(began)
	}) {
		east.T.Fatalf("broken: the link does not catch up:\n%s", east.runCommand("link status"))
	}
}

// bucketModel holds the expected siblings of each key, in sorted order.
type bucketModel map[string][]string

func nameLinkedKey(prefix string, i int) string { return fmt.Sprintf("%s-%07d", prefix, i) }

func makeLinkedValue(writer, key string) string { return fmt.Sprintf("%-50s%50s", writer, key) }

func (s *linkSite) putKeys(model bucketModel, prefix string, count int) {
	s.sendBatches(prefix, count, func(key string) string {
		model[key] = []string{makeLinkedValue(s.name, key)}
		return fmt.Sprintf(`{"put": "%s/%s", "value": %q, "overwrite": true}`, linkedBucket, key, model[key][0])
	})
}

func (s *linkSite) deleteKeys(model bucketModel, prefix string, count int) {
	s.sendBatches(prefix, count, func(key string) string {
		delete(model, key)
		return fmt.Sprintf(`{"delete": "%s/%s", "overwrite": true}`, linkedBucket, key)
	})
}

// sendBatches retries, because a saturated machine may refuse a request.
func (s *linkSite) sendBatches(prefix string, count int, formatRequest func(key string) string) {
	const batchSize = 250
	var batches errgroup.Group
	batches.SetLimit(len(s.nodes))
	for first := 0; first < count; first += batchSize {
		requests := make([]string, min(batchSize, count-first))
		for i := range requests {
			requests[i] = formatRequest(nameLinkedKey(prefix, first+i))
		}
		batches.Go(func() error {
			n, text := s.nodes[first/batchSize%len(s.nodes)], ""
			for range 10 {
				_, text = clustertest.Send(http.MethodPost, n.Listen, "/v1/batch", `{"requests": [`+strings.Join(requests, ",")+`]}`)
				if strings.Count(text, `"status":204`) == len(requests) {
					return nil
				}
				pause(s.T, 200*time.Millisecond)
			}
			return fmt.Errorf("broken: a batch keeps failing: %.500s", text)
		})
	}
	s.check(batches.Wait())
}

// checkExports compares every key and sibling with the model. It exports through each cluster's last node.
func checkExports(model bucketModel, sites ...*linkSite) {
	var exports errgroup.Group
	for _, s := range sites {
		exports.Go(func() error {
			if err := model.compareExport(s.readOutput(len(s.nodes)-1, "export "+linkedBucket)); err != nil {
				return fmt.Errorf("broken: the export of %s: %w", s.name, err)
			}
			return nil
		})
	}
	sites[0].T.Helper()
	sites[0].check(exports.Wait())
}

func (m bucketModel) compareExport(export []byte) error {
	missing := maps.Clone(m)
	for line := range bytes.Lines(export) {
		var entry struct {
			Key    string `json:"key"`
			Values []struct {
				Data string `json:"data"`
			} `json:"values"`
		}
		if err := json.Unmarshal(line, &entry); err != nil {
			return err
		}
		got := make([]string, len(entry.Values))
		for i, v := range entry.Values {
			got[i] = v.Data
		}
		if slices.Sort(got); !slices.Equal(got, missing[entry.Key]) {
			return fmt.Errorf("%s has the values %q, want %q", entry.Key, got, missing[entry.Key])
		}
		delete(missing, entry.Key)
	}
	if len(missing) > 0 {
		return fmt.Errorf("%d keys are missing, such as %s", len(missing), slices.Sorted(maps.Keys(missing))[0])
	}
	return nil
}

// countRecords returns how many values and tombstones with the prefix a node stores.
func (s *linkSite) countRecords(n *clustertest.Node, prefix string) (all, withWriteID int) {
	status, records := clustertest.Send(http.MethodGet, n.Admin, fmt.Sprint("/v1/replica?partition=0-", s.partitions-1), "")
	if status != http.StatusOK {
		s.T.Fatalf("broken: %s does not list its records: %d %s", n.Name, status, records)
	}
	for line := range strings.Lines(records) {
		if strings.Contains(line, `"key":"`+prefix+"-") {
			all, withWriteID = all+1, withWriteID+strings.Count(line, `"ids":`)
		}
	}
	return all, withWriteID
}

func (s *linkSite) awaitDeletedRecords(count int) {
	s.T.Helper()
	const prefix = "deleted"
	for _, n := range s.nodes {
		clustertest.Await(s.T, fmt.Sprintf("%s stores %d records of %s keys", n.Name, count, prefix), func() bool {
			// A busy node forwards some writes with a write ID, which keeps their records for longer than a small run lasts.
			all, withWriteID := s.countRecords(n, prefix)
			isReached := all == count || (count == 0 && !*linkFull && all == withWriteID)
			if !isReached {
				pause(s.T, chooseLinkSize(300*time.Millisecond, 15*time.Second))
			}
			return isReached
		})
	}
}
