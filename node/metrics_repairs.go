package node

import (
	"slices"
	"time"

	"github.com/starling-kv/starling/hints"
	"github.com/starling-kv/starling/internal/recovery"
	"github.com/starling-kv/starling/kv"
)

// repairSample is the state of all repairs at one moment.
type repairSample struct {
	RepairStats

	at         time.Time
	standing   recovery.Stats
	registered bool
	late       time.Duration // average scheduler lag
	yielding   bool          // whether repairs are slowed down in favor of client requests
}

func (n *Node) repairSample() repairSample {
	return repairSample{
		at: time.Now(), RepairStats: n.RepairStats(), standing: n.Standing().Stats(), registered: n.Registered(),
		late: n.strain.average(), yielding: n.IsBusy(),
	}
}

// age is how long ago t was, in seconds; unknown if t is zero.
func (s repairSample) age(t time.Time) float64 {
	if t.IsZero() {
		return unknown
	}
	return max(0, s.at.Sub(t).Seconds())
}

// ageOrZero returns how long ago t was, in seconds, or 0 if t is zero.
func (s repairSample) ageOrZero(t time.Time) float64 {
	if t.IsZero() {
		return 0
	}
	return s.age(t)
}

// show shows the numbers that there are once.
func (s repairSample) show(show sheet) {
	show.count("hints_replayed_total", "Debts that their targets hold now.", s.Hints.Replayed)
	show.count("hints_redirected_total", "Debts that were given other targets.", s.Hints.Redirected)
	show.count("hints_failed_total", "Attempts at a replay that failed.", s.Hints.Failed)
	show.count("antientropy_exchanges_total", "Comparisons of a partition with another owner that came to an end.", s.AntiEntropy.Exchanges)
	show.count("antientropy_clean_total", "Of these, the ones in which nothing differed.", s.AntiEntropy.Clean)
	show.count("antientropy_put_off_total", "Comparisons given up, to be tried again.", s.AntiEntropy.PutOff)
	show.count("antientropy_keys_differ_total", "Keys found to differ for longer than a write takes.", s.AntiEntropy.KeysDiffer)
	show.count("antientropy_keys_healed_total", "Keys that both nodes were brought to agree on.", s.AntiEntropy.KeysHealed)
	show.count("antientropy_compared_bytes_total", "Bytes of the messages that compare.", s.AntiEntropy.ComparedBytes)
	show.count("antientropy_streamed_bytes_total", "Bytes of records fetched as whole leaves.", s.AntiEntropy.StreamedBytes)
	show.count("antientropy_streamed_records_total", "Records fetched as whole leaves.", s.AntiEntropy.StreamedRecords)
	show.count("antientropy_fed_keys_total", "Keys that nodes which copy from here were told to fetch, since clients had written them.",
		s.FedKeys)
	show.gauge("antientropy_oldest_clean_seconds",
		"Age of the oldest clean comparison, over all partitions and other owners; since the start where there was none.",
		s.age(s.AntiEntropy.OldestClean))
	show.count("scrub_leaves_total", "Ranges of this node's records that were verified.", s.AntiEntropy.Scrub.Leaves)
	show.count("scrub_damaged_total", "Of these, the ones with damaged or lost records.", s.AntiEntropy.Scrub.Damaged)
	show.count("scrub_values_total", "Values outside of their records that were verified.", s.AntiEntropy.Scrub.Values)
	show.count("scrub_values_lost_total", "Of these, the ones that were damaged or missing.", s.AntiEntropy.Scrub.ValuesLost)
	show.count("scrub_values_healed_total", "Of these, the ones that were fetched from another owner.", s.AntiEntropy.Scrub.ValuesHealed)
	show.gauge("antientropy_doubted_leaves", "Ranges with damaged or lost records that were not fetched from all other owners yet.",
		float64(s.standing.Doubted))
	s.showStanding(show)
	s.showReads(show)
}

func (s repairSample) showStanding(show sheet) {
	show.flag("standing_registered", "1 if enough members know of this start, so that the node takes part.", s.registered)
	show.count("standing_falls_total", "Times, over all starts, that the disk turned out to have lost something.", s.standing.Falls)
	show.flag("standing_fallen", "1 while some partition is not in good standing.", s.standing.Fallen > 0 || s.standing.Pending)
	show.gauge("standing_partitions", "Partitions that the node owns.", float64(s.standing.Partitions))
	show.gauge("standing_fallen_partitions", "Of these, the ones that readers do not count: not merged yet from every other owner.",
		float64(s.standing.Fallen))
	show.gauge("quarantine_records", "Records of a disk that was set back, neither served nor discarded.", float64(s.Quarantined))
	show.count("reap_rounds_total", "Rounds of reaping begun by this node.", s.Reap.Rounds)
	show.count("reap_confirmed_total", "Records that all members confirmed.", s.Reap.Confirmed)
	show.count("reap_reaped_total", "Records out of which this node then took what was dead.", s.Reap.Reaped)
	show.count("reap_refused_total", "Batches of records that wait for a member that refused or is missing.", s.Reap.Refused)
	show.gauge("reap_waiting_seconds", "Age of the oldest delete that is due and could not be reaped; 0 if none is.",
		s.ageOrZero(s.Reap.Oldest))
	show.gauge("reap_blocked_seconds", "How long garbage collection of deletes has been blocked; 0 if it is not.",
		s.ageOrZero(s.Reap.BlockedSince))
	show.gauge("surplus_records", "Records that the node owns no more since the layout changed: it drops them once their owners hold them.",
		float64(s.Cleanup.Surplus))
	show.count("surplus_dropped_total", "Such records that were dropped.", s.Cleanup.Dropped)
	show.count("surplus_failed_total", "Batches of such records of which some stayed, because an owner did not answer or could not take them.",
		s.Cleanup.Failed)
}

func (s repairSample) showReads(show sheet) {
	show.gauge("readrepair_waiting", "Keys that reads found to differ and that are to be looked at.", float64(s.ReadRepair.Waiting))
	show.count("readrepair_dropped_total", "Such keys left alone because too many were waiting.", s.ReadRepair.Dropped)
	show.count("readrepair_surveys_total", "Keys whose owners were asked what they hold.", s.ReadRepair.Surveys)
	show.count("readrepair_behind_total", "Owners that lacked something then.", s.ReadRepair.Behind)
	show.count("readrepair_healed_total", "Of these, the ones that have it now.", s.ReadRepair.Healed)
	show.count("readrepair_failed_total", "Of these, the ones that have not, and keys whose owners could not be asked.", s.ReadRepair.Failed)
	show.gauge("strain_late_seconds", "How late timers fire on average over some tenths of a second: above 0.002, repairs give way.",
		s.late.Seconds())
	show.flag("repairs_yielding", "1 while repairs give way to requests.", s.yielding)
}

// repairMetrics show the repairs, and what there is by member.
func (n *Node) repairMetrics(show sheet) {
	s, members := n.repairSample(), n.otherMembers()
	s.show(show)
	show.gauge("data_lost_partitions", "Partitions of which every replica lost its disk, until an operator acknowledges the loss.",
		float64(len(n.loss.report().Lost)))
	for _, o := range debts(s, members) {
		show.gauge("hints_owed", "What a member missed: writes, and records kept in its place.", float64(o.count), "target", o.member)
		show.gauge("hints_owed_bytes", "Bytes of that as stored, about.", float64(o.bytes), "target", o.member)
		show.gauge("hints_oldest_seconds", "Age of the oldest of it; 0 if nothing is owed.", o.oldest, "target", o.member)
		show.count("hints_dropped_total", "Hints dropped at a limit and left to comparisons.", o.dropped, "target", o.member)
	}
	for _, m := range members {
		show.flag("reap_missing", "1 if deletes wait for the member.", slices.Contains(s.Reap.Missing, m.id), "member", m.name)
	}
}

// namedMember is a member of the cluster.
type namedMember struct {
	id   kv.NodeID
	name string
}

// otherMembers returns the members of all active layouts but for this node,
// each name once, the newest layout's first.
func (n *Node) otherMembers() []namedMember {
	var all []namedMember
	for _, l := range n.Views().Current().Active() {
		for _, m := range l.Members() {
			known := slices.ContainsFunc(all, func(o namedMember) bool { return o.id == m.ID || o.name == m.Name })
			if m.ID != n.ID() && !known {
				all = append(all, namedMember{m.ID, m.Name})
			}
		}
	}
	return all
}

// debt is what is owed to one member.
type debt struct {
	member       string
	count, bytes int64
	oldest       float64 // seconds
	dropped      uint64
}

// formerMembers is the target of what is owed to nodes that are members no
// longer: together, so that the number of labels is bounded by the members.
const formerMembers = "(former members)"

// debts sorts what is owed by member, those to whom nothing is owed included.
func debts(s repairSample, members []namedMember) []debt {
	all := make([]debt, 0, len(members)+1)
	for _, m := range members {
		all = append(all, debt{member: m.name})
	}
	all = append(all, debt{member: formerMembers})
	for _, o := range s.Hints.Owed {
		i := slices.IndexFunc(members, func(m namedMember) bool { return m.id == o.Target })
		if i < 0 {
			i = len(members)
		}
		all[i].add(s, o)
	}
	return all
}

func (d *debt) add(s repairSample, o hints.Owed) {
	d.count += int64(o.Missed.Count + o.Kept.Count)
	d.bytes += o.Missed.Bytes + o.Kept.Bytes
	d.dropped += o.Dropped
	for _, oldest := range []time.Time{o.Missed.Oldest, o.Kept.Oldest} {
		if !oldest.IsZero() {
			d.oldest = max(d.oldest, s.age(oldest))
		}
	}
}
