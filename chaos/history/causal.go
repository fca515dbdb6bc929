package history

import (
	"fmt"
	"sync"
)

// Anomaly is a way in which a read can violate the guarantees of a session.
type Anomaly int

// The anomalies of replication lag.
const (
	MissedOwnWrite Anomaly = iota // violates read-your-writes
	WentBack                      // violates monotonic reads
	MissedCause                   // violates consistent prefix
	anomalyCount
)

// Anomalies counts the reads that show each [Anomaly].
type Anomalies [anomalyCount]int

func (a Anomalies) String() string {
	return fmt.Sprintf("%d missed own writes, %d reads back in time, %d missed causes", a[MissedOwnWrite], a[WentBack], a[MissedCause])
}

var anomalyReasons = [anomalyCount]string{"it wrote", "it has read", "the author of a value that it read had seen"}

// Observer holds the lowest version that one client may still read from each key, by the anomaly that a lower one would be.
// A client makes one request at a time.
type Observer [anomalyCount]map[string]int

func (o *Observer) raiseFloor(kind Anomaly, key string, version int) {
	if o[kind] == nil {
		o[kind] = make(map[string]int)
	}
	o[kind][key] = max(o[kind][key], version)
}

// mergeFloors returns the lowest version that the client may read from each key.
func (o *Observer) mergeFloors() map[string]int {
	all := make(map[string]int)
	for _, floors := range o {
		for key, version := range floors {
			all[key] = max(all[key], version)
		}
	}
	return all
}

// Causality checks the guarantees of sessions across keys. Each key has one writer, whose values are the versions 1, 2,
// and so on. The zero value is ready for concurrent use.
type Causality struct {
	mu        sync.Mutex
	causes    map[string][]map[string]int // for each version of a key, what its author had seen
	removed   map[string]bool
	anomalies Anomalies
	verdict   Verdict
}

// BeginWrite returns the version that the client is about to write.
func (c *Causality) BeginWrite(by *Observer, key string) (version int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.causes == nil {
		c.causes = make(map[string][]map[string]int)
	}
	c.causes[key] = append(c.causes[key], by.mergeFloors())
	return len(c.causes[key])
}

// BeginRemoval returns the version that stands for the key's deletion or expiry. The key must never be written again.
// A removal passes on no causes, because its tombstone may be garbage-collected.
func (c *Causality) BeginRemoval(key string) (version int) {
	version = c.BeginWrite(new(Observer), key)
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.removed == nil {
		c.removed = make(map[string]bool)
	}
	c.removed[key] = true
	return version
}

// NoteWritten records that the client's write of a version was acknowledged.
func (o *Observer) NoteWritten(key string, version int) { o.raiseFloor(MissedOwnWrite, key, version) }

// CheckRead checks a read that returned the given highest version, or 0 for no value. who describes the read.
func (c *Causality) CheckRead(by *Observer, who, key string, version int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.verdict.Checked++
	if version == 0 && c.removed[key] && by.mergeFloors()[key] > 0 {
		version = len(c.causes[key])
	}
	for kind, floors := range by {
		if version < floors[key] {
			c.anomalies[kind]++
			c.verdict.AddViolationf("%s reads version %d of %s, but %s version %d", who, version, key, anomalyReasons[kind], floors[key])
			break
		}
	}
	by.raiseFloor(WentBack, key, version)
	if version > 0 {
		for other, floor := range c.causes[key][version-1] {
			by.raiseFloor(MissedCause, other, floor)
		}
	}
}

// SessionReads is the unit of the verdict of a [Causality].
const SessionReads = "session reads"

// Summarize returns the results so far.
func (c *Causality) Summarize() (Verdict, Anomalies) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.verdict.Checker, c.verdict.Unit = "causality", SessionReads
	return c.verdict, c.anomalies
}
