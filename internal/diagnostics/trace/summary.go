package trace

import (
	"fmt"
	"time"

	"github.com/starling-kv/starling/kv"
)

// Summary says why a request took as long as it did. Both a trace and an entry of the slow log have one.
type Summary struct {
	Quorum    Quorum      `json:"quorum,omitzero"`
	WaitedFor LongestWait `json:"waited_for,omitzero"`
}

// Quorum holds the n of a request and its r or w, such as "2" or "all".
type Quorum struct {
	N int    `json:"n"`
	R string `json:"r,omitempty"`
	W string `json:"w,omitempty"`
}

// String returns a text such as "n=3 r=all", which is empty for the zero value.
func (q Quorum) String() string {
	if q.N == 0 {
		return ""
	}
	text := fmt.Sprintf("n=%d", q.N)
	if q.R != "" {
		text += " r=" + q.R
	}
	if q.W != "" {
		text += " w=" + q.W
	}
	return text
}

// LongestWait is the stage in which a request waited longest.
type LongestWait struct {
	Stage        string `json:"stage"`         // the name of a [Stage]
	Node         string `json:"node"`          // the node that was waited for, or on which the request waited
	Via          string `json:"via,omitempty"` // the node to which the request was forwarded, unless that is Node
	Microseconds int64  `json:"microseconds"`
}

// String returns a text such as "replica n3 via n2 (950ms)", which is empty for the zero value.
func (w LongestWait) String() string {
	if w.Stage == "" {
		return ""
	}
	text := w.Stage + " " + w.Node
	if w.Via != "" {
		text += " via " + w.Via
	}
	return fmt.Sprintf("%s (%v)", text, roundDuration(time.Duration(w.Microseconds)*time.Microsecond))
}

func roundDuration(d time.Duration) time.Duration {
	if d >= 10*time.Millisecond {
		return d.Round(time.Millisecond)
	}
	return d.Round(10 * time.Microsecond)
}

// Stage is a reason for which a request waits.
type Stage uint8

// The values of Stage are sent between nodes. Earlier releases used 9.
const (
	StageReplica    Stage = 1 // another replica's reply
	StageDisk       Stage = 2 // the node's own store
	StageAdmission  Stage = 3 // the limit on concurrent requests
	StageKey        Stage = 4 // earlier requests on the same key
	StageConnection Stage = 5 // a connection to a replica
	StageUpload     Stage = 6 // the body of the request
	StageForward    Stage = 7 // the replica that coordinates a forwarded write
	StageHome       Stage = 8 // the replica that runs a procedure, or orders a key's writes
)

// stages has the name of each stage. If a stage has a text, its waits are also events. The others have events of their own.
var stages = map[Stage]struct{ name, text string }{
	StageReplica:    {name: "replica"},
	StageDisk:       {name: "disk"},
	StageAdmission:  {"admission", "wait for admission under the limit on concurrent requests"},
	StageKey:        {"key_queue", "wait for other requests on the key"},
	StageConnection: {"connection", "connect to the replicas"},
	StageUpload:     {"upload", "receive the request's body"},
	StageForward:    {name: "forward"},
	StageHome:       {name: "home"},
}

// Wait is one wait of a request.
type Wait struct {
	Stage Stage
	Node  kv.NodeID // zero for the node that has noted the wait
	Took  time.Duration
}

// waits holds the longest waits of a request. A wait for a node that executes the request encloses that node's own waits. It
// is kept apart, because it would always be the longest, and hide the cause.
type waits struct{ enclosing, inner Wait }

func (ws *waits) addWait(w Wait) {
	longest := &ws.inner
	if w.Stage == StageForward || w.Stage == StageHome {
		longest = &ws.enclosing
	}
	if w.Took >= longest.Took {
		*longest = w
	}
}

// chooseCause returns the inner wait if that explains a good part of the enclosing one. A third suffices, because a request
// may wait for the same replica several times.
func (ws *waits) chooseCause() (cause Wait, via kv.NodeID) {
	if ws.inner.Stage == 0 || ws.inner.Took < ws.enclosing.Took/3 {
		return ws.enclosing, 0
	}
	return ws.inner, ws.enclosing.Node
}
