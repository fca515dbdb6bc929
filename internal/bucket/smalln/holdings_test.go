package smalln

import (
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/starling-kv/starling/kv"
)

// announcementModel is a node that writes keys with n=1 and n=2, and another node that receives its reports.
type announcementModel struct {
	holdings Holdings
	sent     Report // on its way, unless its version is 0
	received Table  // at the other node
	check    int    // the steps that the current check has taken
	writes   [3]writeState
	records  [3]bool // by n, whether the node stores a record
	acked    [3]bool // by n, whether that record was acknowledged without the bucket's quorum
}

type writeState int

const (
	noWrite writeState = iota
	begun
	admitted // the write has found its n announced
	stored
)

func (m *announcementModel) clone() *announcementModel {
	c := *m
	c.holdings.buckets = maps.Clone(m.holdings.buckets)
	for name, held := range c.holdings.buckets {
		c.holdings.buckets[name] = new(*held)
	}
	return &c
}

func (m *announcementModel) describe() string {
	rest := *m
	rest.holdings.buckets = nil
	return fmt.Sprint(rest, m.holdings.buckets["b"])
}

func (m *announcementModel) noteRecord(n int) {
	m.holdings.Note(kv.Slot{Key: kv.Key{Bucket: "b", Name: "k"}}, n, time.Time{})
}

func (m *announcementModel) advanceWrite(n int) {
	switch m.writes[n] {
	case noWrite:
		m.holdings.BeginWrite("b", n, time.Time{})
	case begun:
		if !m.holdings.IsAnnounced("b") {
			return
		}
	case admitted:
		m.noteRecord(n)
		m.records[n] = true
	case stored:
		m.holdings.EndWrite("b")
		m.acked[n] = m.records[n]
	}
	m.writes[n] = (m.writes[n] + 1) % (stored + 1)
}

func (m *announcementModel) advanceCheck() {
	switch m.check {
	case 0:
		m.holdings.BeginCheck()
	case 1, 2:
		if m.records[m.check] {
			m.noteRecord(m.check)
		}
	case 3:
		m.holdings.DropUnconfirmed(time.Time{})
	}
	m.check = (m.check + 1) % 4
}

func (m *announcementModel) advanceReport() {
	if m.sent.Version == 0 {
		m.sent = m.holdings.BuildReport()
		return
	}
	m.received = m.received.Merge(Table{1: m.sent})
	m.holdings.MarkAnnounced(m.sent.Version)
	m.sent = Report{}
}

// In every order of writes, checks and reports, the other node knows of each acknowledged record.
func TestNoWriteOutrunsItsReport(t *testing.T) {
	const maxVersion = 6
	steps := []func(*announcementModel){
		(*announcementModel).advanceCheck,
		(*announcementModel).advanceReport,
		func(m *announcementModel) { m.received, m.sent = m.received.Merge(Table{1: m.sent}), Report{} }, // the reply is lost
		func(m *announcementModel) { m.sent = Report{} },
	}
	for n := 1; n <= 2; n++ {
		steps = append(steps, func(m *announcementModel) { m.advanceWrite(n) },
			func(m *announcementModel) { m.records[n], m.acked[n] = false, false })
	}
	seen, withRecords := make(map[string]bool), 0
	for open := []*announcementModel{{}}; len(open) > 0; open = open[1:] {
		if n := slices.Index(open[0].acked[:], true); n > 0 {
			withRecords++
			if known := open[0].received.FindSmallestN("b"); known == 0 || known > n {
				t.Fatalf("a record has n=%d, but the other node knows of n=%d: %s", n, known, open[0].describe())
			}
		}
		for _, step := range steps {
			next := open[0].clone()
			step(next)
			if state := next.describe(); next.holdings.version <= maxVersion && !seen[state] {
				seen[state], open = true, append(open, next)
			}
		}
	}
	if t.Logf("%d states, %d of them with acknowledged records", len(seen), withRecords); withRecords == 0 {
		t.Error("no write was acknowledged")
	}
}

// Release 0.8 names each bucket once, whatever the n of its records.
func TestReportOfRelease08StandsForEveryN(t *testing.T) {
	table, err := DecodeTable([]byte("\x01\x01\x00\x00\x00\x00\x00\x00\x00\x01\x09\x01\x01b"))
	if err != nil || table.FindSmallestN("b") != 1 {
		t.Fatalf("got %v, error %v", table, err)
	}
	var h Holdings
	h.Adopt(table[1])
	h.BeginCheck()
	h.Note(kv.Slot{Key: kv.Key{Bucket: "b", Name: "k"}}, 2, time.Time{})
	h.DropUnconfirmed(time.Time{})
	if table = table.Merge(Table{1: h.BuildReport()}); table.FindSmallestN("b") != 2 {
		t.Errorf("after a search has found only n=2, the table is %v", table)
	}
}
