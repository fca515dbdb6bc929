package antientropy

import (
	"sync"
	"time"

	"github.com/starling-kv/starling/kv"
)

// rateWindow is the shortest time over which the rate of a long transfer is averaged. The longest is twice that.
const rateWindow = 15 * time.Second

// Transfer describes the records that a node is copying in the current round of a rebalancing.
type Transfer struct {
	Copied, Left         uint64 // numbers of records; Left is an estimate
	RecordRate, ByteRate uint64 // per second; ByteRate counts only bulk transfers
}

// transferMeter measures one round of copying. It is not safe for concurrent use.
type transferMeter struct {
	lacking  map[uint16]uint64 // the records that are missing in each partition that has been compared with a source
	expected uint64            // the sum of the first values in lacking

	total, newer, older transferSample // rates are measured from older, which newer replaces after each rateWindow
}

// transferSample is the amount that had been copied at some time.
type transferSample struct {
	at             time.Time
	records, bytes uint64
}

func newTransferMeter(now time.Time) transferMeter {
	return transferMeter{lacking: make(map[uint16]uint64), newer: transferSample{at: now}, older: transferSample{at: now}}
}

func (m *transferMeter) setLacking(partition uint16, records uint64) {
	if _, known := m.lacking[partition]; !known {
		m.expected += records
	}
	m.lacking[partition] = records
}

func (m *transferMeter) addCopied(now time.Time, partition uint16, records, bytes uint64) {
	m.total.records += records
	m.total.bytes += bytes
	m.advanceWindow(now)
	if lacking, known := m.lacking[partition]; known {
		m.lacking[partition] -= min(lacking, records)
	}
}

func (m *transferMeter) advanceWindow(now time.Time) {
	if m.total.at = now; now.Sub(m.newer.at) >= rateWindow {
		m.older, m.newer = m.newer, m.total
	}
}

// measure describes the transfer of the pending partitions. One that has not been compared yet counts as being of average size.
func (m *transferMeter) measure(now time.Time, pending map[uint16][]kv.NodeID) Transfer {
	m.advanceWindow(now)
	t := Transfer{Copied: m.total.records}
	for partition := range pending {
		lacking, known := m.lacking[partition]
		if !known {
			lacking = m.expected / uint64(max(len(m.lacking), 1))
		}
		t.Left += lacking
	}
	if seconds := now.Sub(m.older.at).Seconds(); seconds > 0 {
		t.RecordRate = uint64(float64(m.total.records-m.older.records) / seconds)
		t.ByteRate = uint64(float64(m.total.bytes-m.older.bytes) / seconds)
	}
	return t
}

// noteLacking records how many more records the peer has in each of e.shares, if rebalancing waits for them.
func (e *exchange) noteLacking(records []uint64) {
	for i, s := range e.shares {
		e.updateMeter(s.partition, func(m *transferMeter) { m.setLacking(s.partition, records[i]) })
	}
}

// countFetched counts records as progress if rebalancing waits for them. Ordinary repairs must not hide a stalled change.
func (e *exchange) countFetched(partition uint16, records, bytes int) {
	e.updateMeter(partition, func(m *transferMeter) {
		e.collector.rebalanced.Add(uint64(records))
		m.addCopied(e.Now(), partition, uint64(records), uint64(bytes))
	})
}

// updateMeter calls update if the exchange copies the partition for rebalancing.
func (e *exchange) updateMeter(partition uint16, update func(*transferMeter)) {
	if e.isCatchUp() && e.rounds.needsMerge(e.ownership.digest, partition, e.peer) {
		e.rounds.mu.Lock()
		defer e.rounds.mu.Unlock()
		update(&e.rounds.meter)
	}
}

// Rebuild describes a running [BulkCopy].
type Rebuild struct {
	Copied, Left uint64        // numbers of records
	TimeLeft     time.Duration // at the recent rate; 0 if that is unknown
}

// rebuildMeter measures a bulk copy. It is safe for concurrent use.
type rebuildMeter struct {
	mu    sync.Mutex
	meter *transferMeter // nil unless a copy is running
	total uint64
}

func (r *rebuildMeter) begin(now time.Time, total uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.meter, r.total = new(newTransferMeter(now)), total
}

func (r *rebuildMeter) addCopied(now time.Time, records uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.meter.addCopied(now, 0, records, 0)
}

// finishCopying leaves no records to copy, even if the estimate was too high.
func (r *rebuildMeter) finishCopying() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.total = 0
}

func (r *rebuildMeter) end() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.meter = nil
}

// RebuildProgress returns the state of the running bulk copy, or nil if there is none.
func (x *Exchanger) RebuildProgress() *Rebuild {
	r := &x.progress
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.meter == nil {
		return nil
	}
	t := r.meter.measure(x.Now(), nil)
	p := &Rebuild{Copied: t.Copied, Left: r.total - min(r.total, t.Copied)}
	if t.RecordRate > 0 {
		p.TimeLeft = time.Duration((p.Left+t.RecordRate-1)/t.RecordRate) * time.Second
	}
	return p
}
