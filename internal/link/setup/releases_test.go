package setup

import (
	"bytes"
	"encoding/json"
	"flag"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"testing"

	"github.com/starling-kv/starling/internal/bucket"
	"github.com/starling-kv/starling/ring"
)

var writeMessages = flag.String("write-messages", "", "write sample messages to this file, to record a release")

// listSampleMessages returns the samples by name. Earlier releases have recorded them, so add a sample instead of changing one.
func listSampleMessages() map[string]any {
	east, west := ring.ClusterID{1}, ring.ClusterID{2}
	endpoint := Endpoint{Name: "east", Addresses: []string{"https://east:8701"}, CA: "certificate"}
	request := stepRequest{
		Step: stepPrepare, ID: 3, Types: true, Policy: bucket.LWW, IsJoiner: true, Cluster: west, PeerCluster: east, Peer: endpoint,
		Flags: "--from", Outgoing: "token", Sealed: []byte("sealed"), Incoming: []byte("hash"), Fence: 4,
	}
	measured := readings{Percent: 5, ReapNumber: 6, IsEmpty: true, SlowestClock: 7, FastestClock: 8}
	progress := LinkProgress{LagSeconds: 1.5, Behind: 9, Partitions: 16, Assigned: 10, Uncopied: 11, Sent: 12, Obstacle: "unreachable"}
	links := []linkSummary{{ID: 3, Peer: west, PeerName: "west", State: bucket.LinkActive, Types: true, IsJoiner: true, IsRolledBack: true}}
	return map[string]any{
		"steps":        []step{stepDescribe, stepPrepare, stepProbe, stepScan, stepActivate, stepFinish, stepAbort, stepReserve, stepFence},
		"step-request": request,
		"step-reply":   stepReply{description{Cluster: east, Endpoint: endpoint, Policy: bucket.LWW, Links: links}, measured},
		"notice":       notice{Removed: true, Resync: true, WantsProgress: true},
		"notice-reply": noticeReply{Link: 3, Progress: &progress},
		"node-request": nodeRequest{Bucket: "carts", Step: &request},
		"node-result": nodeResult{
			readings: measured, Refusal: "starting", HasLostDisk: true, View: 13, Damaged: []uint16{14}, IsPaused: true,
			Links: map[bucket.LinkID]LinkNodeStatus{3: {LinkProgress: progress, Node: "n1", Connected: true, Reason: "timeout"}},
		},
	}
}

// TestMessagesOfReleases checks that this build reads every field in the messages of earlier releases.
func TestMessagesOfReleases(t *testing.T) {
	samples := listSampleMessages()
	if *writeMessages != "" {
		var text []byte
		for _, name := range slices.Sorted(maps.Keys(samples)) {
			text = fmt.Appendf(text, "%s %s\n", name, encodeJSON(samples[name]))
		}
		if err := os.WriteFile(*writeMessages, text, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	files, _ := filepath.Glob("testdata/messages-*.txt") // the pattern is valid
	if len(files) == 0 {
		t.Fatal("testdata has no messages of a release")
	}
	for _, file := range files {
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		for line := range bytes.Lines(text) {
			name, recorded, _ := bytes.Cut(line, []byte(" "))
			want, isKnown := samples[string(name)]
			if !isKnown {
				t.Fatalf("%s: %s has no sample", file, name)
			}
			got, decoder := reflect.New(reflect.TypeOf(want)), json.NewDecoder(bytes.NewReader(recorded))
			decoder.DisallowUnknownFields()
			if err := decoder.Decode(got.Interface()); err != nil || !reflect.DeepEqual(got.Elem().Interface(), want) {
				t.Errorf("%s: %s decodes to %+v (%v), want %+v", file, name, got.Elem(), err, want)
			}
		}
	}
}
