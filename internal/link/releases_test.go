package link

import (
	"encoding/hex"
	"flag"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

var writeMessages = flag.String("write-messages", "", "write sample messages to this file, to record a release")

// A sampleMessage holds a message, its encoding in this build, and its decoder.
type sampleMessage struct {
	value   any
	encoded []byte
	decode  func([]byte) (any, error)
}

func newSample[M interface{ Append(dst []byte) []byte }](m M, decode func([]byte) (M, error)) sampleMessage {
	return sampleMessage{m, m.Append(nil), func(b []byte) (any, error) { return decode(b) }}
}

// listSampleMessages returns the samples by name. Earlier releases have recorded them, so add a sample instead of changing one.
func listSampleMessages() map[string]sampleMessage {
	key, record := kv.Key{Bucket: "carts", Name: "ann"}, newRecord([]byte("milk"))
	heartbeat := Heartbeat{mark: mark{2, []uint64{3, 4}}, Node: 5, Lag: time.Second}
	offers := []Offer{{key, DigestRecord(key, record)}, {key.Of(kv.ItemSet, "tea"), 6}}
	parcels := []kv.Parcel{{Key: key, Reap: 7, Record: EncodeRecord(record)}}
	values := []Value{{Key: key, Dot: vclock.Dot{Actor: 8, Counter: 9}, Data: []byte("large")}}
	results := []Result{{Failed, 10, []byte("a")}, {Held, 11, []byte("b")}, {Differs, 12, []byte("c")}}
	stored := numbers{issued: mark{13, []uint64{14}}, heard: mark{15, []uint64{16}}}
	samples := map[string]sampleMessage{
		"reply": newSample(Reply{
			heard: stored.heard, Clock: 17, IsRolledBack: true, Addresses: []string{"https://east:8701"}, Results: results, Failure: "full",
		}, DecodeReply),
		"member-reply": newSample(MemberReply{numbers: stored, results: results, failure: "full", incarnation: 18}, DecodeMemberReply),
		"number-list":  newSample(NumberList{{19, stored}}, DecodeNumberList),
	}
	for m, r := range map[Method]*Request{
		MethodHeartbeat: {Heartbeat: heartbeat}, MethodOffer: {Offers: offers}, MethodMerge: {Parcels: parcels, Values: values},
	} {
		r.Link, r.To = 19, [16]byte{20, 21}
		samples[string(m)] = sampleMessage{r, r.Encode(m), func(b []byte) (any, error) { return DecodeRequest(m, b) }}
	}
	for name, op := range map[string]operation{
		"numbers": opNumbers, "compare": opCompare, "read": opRead, "store": opStore, "stage": opStage, "confirm": opConfirm,
	} {
		samples["member-"+name] = newSample(&MemberRequest{
			Fence: message.Fence{Digest: 22, Full: []byte("view")}, op: op, bucket: "carts", link: 19, numbers: stored,
			heartbeat: heartbeat, offers: offers, reaps: []uint64{23, 24}, parcels: parcels, values: values,
		}, DecodeMemberRequest)
	}
	samples["member-consult"] = newSample(&MemberRequest{
		Fence: message.Fence{Digest: 22, Full: []byte("view")}, op: opConsult, bucket: "carts", link: 19, numbers: stored,
		heartbeat: heartbeat, offers: offers, reaps: []uint64{23, 24}, parcels: parcels, values: values, resyncs: 25,
	}, DecodeMemberRequest)
	return samples
}

// TestMessagesOfReleases checks that this build reads the messages of earlier releases, and sends the bytes that they expect.
func TestMessagesOfReleases(t *testing.T) {
	samples := listSampleMessages()
	if *writeMessages != "" {
		var text []byte
		for _, name := range slices.Sorted(maps.Keys(samples)) {
			text = fmt.Appendf(text, "%s %x\n", name, samples[name].encoded)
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
		for line := range strings.Lines(string(text)) {
			name, digits, _ := strings.Cut(strings.TrimSpace(line), " ")
			recorded, err := hex.DecodeString(digits)
			sample, isKnown := samples[name]
			if err != nil || !isKnown {
				t.Fatalf("%s: %s is invalid, or has no sample: %v", file, name, err)
			}
			if got, err := sample.decode(recorded); err != nil || !reflect.DeepEqual(got, sample.value) {
				t.Errorf("%s: %s decodes to %+v (%v), want %+v", file, name, got, err, sample.value)
			}
			if !slices.Equal(sample.encoded, recorded) {
				t.Errorf("%s: %s is encoded as %x, want %x", file, name, sample.encoded, recorded)
			}
		}
	}
}
