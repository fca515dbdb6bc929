package node

import (
	"math"
	"runtime"
	"slices"
	"strconv"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"

	"github.com/starling-kv/starling/hints"
	"github.com/starling-kv/starling/internal/recovery"
	"github.com/starling-kv/starling/internal/whatif"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/core"
)

// registerMetrics registers the node's metrics and the standard Go and process metrics.
func (n *Node) registerMetrics() {
	n.registry.MustRegister(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}), collector{n})
}

// collector exports all metrics of the node except those of the HTTP and Redis servers. Operators depend on
// the metric names, so they must not change. It implements [prometheus.Collector].
type collector struct{ *Node }

// Describe sends no descriptions, because the set of metrics changes while the node runs.
func (collector) Describe(chan<- *prometheus.Desc) {}

// Collect sends the current value of every metric.
func (c collector) Collect(out chan<- prometheus.Metric) {
	emit := emitter(func(kind prometheus.ValueType, name, help string, v float64, labels ...string) {
		var names, values []string
		for label := range slices.Chunk(labels, 2) {
			names, values = append(names, label[0]), append(values, label[1])
		}
		out <- prometheus.MustNewConstMetric(prometheus.NewDesc("starling_"+name, help, names, nil), kind, v, values...)
	})
	emit.addGauge("build_info", "1; the labels say what runs.", 1, "version", Version(), "goversion", runtime.Version())
	emit.addCounter("replica_reused_dots_total", "Alarms that a dot was given twice.", c.Replica().ReusedDots())
	emit.addGauge("clock_off_seconds", "How far the clock of the machine is ahead of those of most members.", c.ClockOffset().Seconds())
	c.collectAccess(emit)
	c.collectCoordinator(emit)
	c.collectWhatIf(emit)
	c.collectStore(emit)
	c.collectTransport(emit)
	c.collectMembers(emit)
	c.collectTimestamps(emit)
	c.collectRepairs(emit)
	c.collectRebalancing(emit)
}

// emitter exports one metric. labels alternates between label names and values.
type emitter func(kind prometheus.ValueType, name, help string, v float64, labels ...string)

// unknown is the value of a gauge that currently has no value. Such a gauge is omitted.
var unknown = math.NaN()

func (s emitter) addCounter(name, help string, v uint64, labels ...string) {
	s(prometheus.CounterValue, name, help, float64(v), labels...)
}

func (s emitter) addGauge(name, help string, v float64, labels ...string) {
	if !math.IsNaN(v) {
		s(prometheus.GaugeValue, name, help, v, labels...)
	}
}

func (s emitter) addFlag(name, help string, is bool, labels ...string) {
	v := 0.0
	if is {
		v = 1
	}
	s.addGauge(name, help, v, labels...)
}

func (n *Node) collectAccess(emit emitter) {
	known := n.AccessTable()
	tokens, next := known.Tokens(time.Now()), math.Inf(1)
	for _, t := range tokens {
		if !t.Until.IsZero() {
			next = min(next, float64(t.Until.Unix()))
		}
	}
	emit.addFlag("access_closed", "1: clients need access tokens.", known.Closed())
	emit.addGauge("access_tokens", "Access tokens in force.", float64(len(tokens)))
	emit.addGauge("access_next_end_timestamp_seconds", "When the next access token ends; infinite: none does.", next)
}

func (n *Node) collectCoordinator(emit emitter) {
	s := n.Coordinator().Stats()
	emit.addCounter("coordinator_hedges_total", "Replicas asked because another was late.", s.Hedges)
	emit.addCounter("coordinator_probes_total", "Nodes asked to see whether they are still slow.", s.Probes)
	emit.addCounter("coordinator_rescues_total", "Nodes asked because another was long silent.", s.Rescues)
	emit.addCounter("coordinator_forwards_total", "Writes handed to an owner to coordinate.", s.Forwards)
	emit.addCounter("coordinator_home_terms_total", "Times that this node became the home of a partition.", s.Homes)
	emit.addCounter("coordinator_restarts_total", "Requests begun again because layouts differed.", s.Restarts)
	emit.addCounter("coordinator_behind_total", "Answers of replicas that lacked what others held.", s.Behind)
	emit.addCounter("coordinator_unreached_total", "Requests that did not reach their count.", s.Unreached)
	emit.addCounter("coordinator_many_siblings_total", "Writes that left a key with many siblings.", s.Siblings)
	latencies := n.Coordinator().PeerLatencies()
	for _, m := range n.Views().Current().Members() {
		if p98, ok := latencies[m.ID]; ok && m.ID != n.ID() {
			emit.addGauge("coordinator_peer_p98_seconds", "98th percentile of the answers of a node to reads, as this node believes it to be.",
				p98.Seconds(), "peer", m.Name)
		}
	}
}

// collectWhatIf exports the estimated effect of other quorum sizes, over all buckets and for this node's
// requests of the last hour.
func (n *Node) collectWhatIf(emit emitter) {
	report := whatif.Estimate(n.Coordinator().WhatIf(whatif.LastHour))
	emit.addGauge("whatif_surveyed_reads", "Reads of the last hour beside which all owners were asked.", float64(report.Surveyed))
	emit.addGauge("whatif_timed_writes", "Writes of the last hour whose acknowledgements were timed.", float64(report.Timed))
	for _, o := range report.ByR {
		labels := emit.addWhatIfOption("whatif_", "r", o)
		if o.Missed != nil {
			emit.addGauge("whatif_missed_ratio", "Share of reads that would have missed an acknowledged write.", o.Missed.Ratio, labels...)
			emit.addGauge("whatif_missed_high_ratio", "Upper bound of that share, with a confidence of 95%.", o.Missed.High, labels...)
		}
	}
	for _, o := range report.ByW {
		emit.addWhatIfOption("whatif_write_", "w", o)
	}
}

// addWhatIfOption exports the estimates that read and write quorums have in common, and returns their labels.
func (s emitter) addWhatIfOption(prefix, count string, o whatif.Option) (labels []string) {
	labels = []string{"n", strconv.Itoa(o.N), count, strconv.Itoa(o.Count)}
	s.addGauge(prefix+"failed_ratio", "Share of requests that would have failed.", o.Failed.Ratio, labels...)
	if o.P99 > 0 {
		const help = "Time until so many owners had answered."
		s.addGauge(prefix+"p50_seconds", help+" The median.", o.P50, labels...)
		s.addGauge(prefix+"p99_seconds", help+" The 99th percentile.", o.P99, labels...)
	}
	return labels
}

func (n *Node) collectStore(emit emitter) {
	s := n.Store().Stats()
	emit.addCounter("store_updates_total", "Updates answered.", s.Updates)
	emit.addCounter("store_commits_total", "Transactions of the engine.", s.Commits)
	emit.addCounter("store_syncs_total", "Transactions that were synced.", s.Syncs)
	emit.addCounter("store_bytes_total", "Bytes given to the engine.", s.Bytes)
	emit.addCounter("store_corrupt_total", "Damaged values met by reads.", s.Corrupt)
	emit.addCounter("store_mended_total", "Damaged parts of files that were made as they had been written.", s.Disk.Mended)
	emit.addCounter("store_lost_blocks_total", "Damaged parts of files of which entries were lost.", s.Disk.Lost)
	emit.addCounter("store_cache_hits_total", "Reads of records answered from copies in memory.", s.CacheHits)
	emit.addCounter("store_cache_warmed_total", "Copies of records made in the background after the start.", s.CacheWarm)
	emit.addCounter("store_cache_misses_total", "Reads of records that needed the engine.", s.CacheMiss)
	emit.addGauge("store_queue_updates", "Updates waiting for the disk.", float64(s.QueueLen))
	emit.addGauge("store_free_bytes", "Free space on the disk.", float64(s.Free))
	emit.addGauge("store_least_free_bytes", "Free space on the disk below which writes are refused.", float64(n.Options().Storage.LowWater))
	if s.Sync > 0 {
		emit.addGauge("store_sync_seconds", "What most of the latest synced writes took on the disk.", s.Sync.Seconds())
	}
	emit.addGauge("store_state", "0 ok, 1 disk full, 2 failed, 3 short of open files.", float64(s.State))
}

func (n *Node) collectTransport(emit emitter) {
	s, gossip := n.tcp.Stats(), n.gossip.Stats()
	emit.addCounter("transport_calls_total", "Calls made of other nodes.", s.Calls)
	emit.addCounter("transport_received_bytes_total", "Bytes received from other nodes.", s.BytesIn)
	emit.addCounter("transport_sent_bytes_total", "Bytes sent to other nodes.", s.BytesOut)
	emit.addCounter("transport_refused_total", "Calls and replies that found a queue full.", s.Refused)
	emit.addCounter("transport_corrupt_frames_total", "Damaged frames, each of which ended its connection.", s.CorruptFrames)
	emit.addGauge("transport_connections", "Connections to other nodes.", float64(s.Connections))
	emit.addCounter("gossip_contacts_total", "Exchanges of states begun to find or teach nodes.", gossip.Contacts)
	emit.addCounter("gossip_contacts_failed_total", "Exchanges of states that failed.", gossip.ContactsFailed)
}

// collectMembers exports which members and how many replicas this node can reach.
func (n *Node) collectMembers(emit emitter) {
	newest := n.Views().Current().Newest()
	if newest == nil {
		return
	}
	copies, unreached := n.countReachableReplicas(newest), n.outbound.listUnreachable()
	emit.addGauge("copies_wanted", "Owners of each partition by the default n.", float64(copies.Wanted))
	emit.addGauge("copies_fewest", "Fewest of these that the node reaches, of any partition.", float64(copies.Fewest))
	emit.addGauge("partitions_short", "Partitions of which the node reaches half of these or fewer: requests for a quorum are refused.",
		float64(copies.Short))
	for _, m := range n.otherMembers() {
		is := slices.ContainsFunc(unreached, func(u schema.Unreached) bool { return u.Node == m.name })
		emit.addFlag("member_unreached", "1 if this node cannot connect to the member.", is, "member", m.name)
	}
}

// collectTimestamps exports the expiry time of the TLS certificate and the time of the last backup.
func (n *Node) collectTimestamps(emit emitter) {
	if cert, err := n.certificate.Get(nil); err == nil {
		emit.addGauge("certificate_end_timestamp_seconds", "When the certificate ends that clients are shown.", float64(cert.Leaf.NotAfter.Unix()))
	}
	if last, err := n.LastBackup(); err == nil && last != nil {
		emit.addGauge("backup_timestamp_seconds", "When the last backup began that the node was told of.", float64(last.Time.Unix()))
		emit.addFlag("backup_whole", "1 if no owner was away then.", last.Whole)
	}
}

// rebalancePhases lists the phases of a rebalancing. The index of a phase is its value in the metric
// change_phase.
var rebalancePhases = []string{"", schema.PhaseCopy, schema.PhasePaused, schema.PhaseCatchUp}

func (n *Node) collectRebalancing(emit emitter) {
	now := n.Rebalancing()
	if now == nil {
		now = new(schema.Change)
	}
	emit.addGauge("change_phase",
		"0 if the layout does not change, 1 while newcomers copy, 2 while that is paused, 3 while two layouts are in force.",
		float64(slices.Index(rebalancePhases, now.Phase)))
	emit.addGauge("change_replicas_left", "Replicas of partitions that their owners have still to merge for a change.", float64(now.Left))
	emit.addGauge("change_bytes_left", "Bytes that newcomers have still to fetch, about.", float64(now.Bytes))
	emit.addGauge("change_still_seconds", "For how long a change came no nearer to its end; 0 without one.", now.Still)
	for _, w := range now.Waits {
		emit.addGauge("change_waits", "1 if a change waits for the member.", 1, "member", w.Node)
	}
}

// repairSample holds the values of all repair metrics at one time.
type repairSample struct {
	core.RepairStats

	at         time.Time
	ledger     recovery.Stats
	registered bool
	lag        time.Duration // average scheduler lag
	yielding   bool          // whether repairs are slowed down in favor of client requests
}

func (n *Node) sampleRepairs() repairSample {
	return repairSample{
		at: time.Now(), RepairStats: n.RepairStats(), ledger: n.Standing().Stats(), registered: n.Registered(),
		lag: n.lag.averageLag(), yielding: n.IsBusy(),
	}
}

// ageOf returns the age of t in seconds, or unknown if t is zero.
func (s repairSample) ageOf(t time.Time) float64 {
	if t.IsZero() {
		return unknown
	}
	return max(0, s.at.Sub(t).Seconds())
}

// ageOrZero returns the age of t in seconds, or 0 if t is zero.
func (s repairSample) ageOrZero(t time.Time) float64 {
	if t.IsZero() {
		return 0
	}
	return s.ageOf(t)
}

// collectAll exports the repair metrics that have no labels.
func (s repairSample) collectAll(emit emitter) {
	emit.addCounter("hints_replayed_total", "Debts that their targets hold now.", s.Hints.Replayed)
	emit.addCounter("hints_redirected_total", "Debts that were given other targets.", s.Hints.Redirected)
	emit.addCounter("hints_failed_total", "Attempts at a replay that failed.", s.Hints.Failed)
	emit.addCounter("antientropy_exchanges_total", "Comparisons of a partition with another owner that came to an end.", s.AntiEntropy.Exchanges)
	emit.addCounter("antientropy_clean_total", "Of these, the ones in which nothing differed.", s.AntiEntropy.Clean)
	emit.addCounter("antientropy_put_off_total", "Comparisons given up, to be tried again.", s.AntiEntropy.PutOff)
	emit.addCounter("antientropy_keys_differ_total", "Keys found to differ for longer than a write takes.", s.AntiEntropy.KeysDiffer)
	emit.addCounter("antientropy_keys_healed_total", "Keys that both nodes were brought to agree on.", s.AntiEntropy.KeysHealed)
	emit.addCounter("antientropy_compared_bytes_total", "Bytes of the messages that compare.", s.AntiEntropy.ComparedBytes)
	emit.addCounter("antientropy_streamed_bytes_total", "Bytes of records fetched as whole leaves.", s.AntiEntropy.StreamedBytes)
	emit.addCounter("antientropy_streamed_records_total", "Records fetched as whole leaves.", s.AntiEntropy.StreamedRecords)
	emit.addCounter("antientropy_fed_keys_total", "Keys that nodes which copy from here were told to fetch, since clients had written them.",
		s.FedKeys)
	emit.addGauge("antientropy_oldest_clean_seconds",
		"Age of the oldest clean comparison, over all partitions and other owners; since the start where there was none.",
		s.ageOf(s.AntiEntropy.OldestClean))
	emit.addCounter("scrub_leaves_total", "Ranges of this node's records that were verified.", s.AntiEntropy.Scrub.Leaves)
	emit.addCounter("scrub_damaged_total", "Of these, the ones with damaged or lost records.", s.AntiEntropy.Scrub.Damaged)
	emit.addCounter("scrub_values_total", "Values outside of their records that were verified.", s.AntiEntropy.Scrub.Values)
	emit.addCounter("scrub_values_lost_total", "Of these, the ones that were damaged or missing.", s.AntiEntropy.Scrub.ValuesLost)
	emit.addCounter("scrub_values_healed_total", "Of these, the ones that were fetched from another owner.", s.AntiEntropy.Scrub.ValuesHealed)
	emit.addGauge("antientropy_doubted_leaves", "Ranges with damaged or lost records that were not fetched from all other owners yet.",
		float64(s.ledger.Doubted))
	s.collectRecovery(emit)
	s.collectReadRepair(emit)
}

func (s repairSample) collectRecovery(emit emitter) {
	emit.addFlag("standing_registered", "1 if enough members know of this start, so that the node takes part.", s.registered)
	emit.addCounter("standing_falls_total", "Times, over all starts, that the disk turned out to have lost something.", s.ledger.Falls)
	emit.addFlag("standing_fallen", "1 while some partition is not in good standing.", s.ledger.Fallen > 0 || s.ledger.Pending)
	emit.addGauge("standing_partitions", "Partitions that the node owns.", float64(s.ledger.Partitions))
	emit.addGauge("standing_fallen_partitions", "Of these, the ones that readers do not count: not merged yet from every other owner.",
		float64(s.ledger.Fallen))
	emit.addGauge("quarantine_records", "Records of a disk that was set back, neither served nor discarded.", float64(s.Quarantined))
	emit.addCounter("reap_rounds_total", "Rounds of reaping begun by this node.", s.Reap.Rounds)
	emit.addCounter("reap_confirmed_total", "Records that all members confirmed.", s.Reap.Confirmed)
	emit.addCounter("reap_reaped_total", "Records out of which this node then took what was dead.", s.Reap.Reaped)
	emit.addCounter("reap_refused_total", "Batches of records that wait for a member that refused or is missing.", s.Reap.Refused)
	emit.addGauge("reap_waiting_seconds", "Age of the oldest delete that is due and could not be reaped; 0 if none is.",
		s.ageOrZero(s.Reap.Oldest))
	emit.addGauge("reap_blocked_seconds", "How long garbage collection of deletes has been blocked; 0 if it is not.",
		s.ageOrZero(s.Reap.BlockedSince))
	emit.addGauge("surplus_records", "Records that the node owns no more since the layout changed: it drops them once their owners hold them.",
		float64(s.Cleanup.Surplus))
	emit.addCounter("surplus_dropped_total", "Such records that were dropped.", s.Cleanup.Dropped)
	emit.addCounter("surplus_failed_total", "Batches of such records of which some stayed, because an owner did not answer or could not take them.",
		s.Cleanup.Failed)
}

func (s repairSample) collectReadRepair(emit emitter) {
	emit.addGauge("readrepair_waiting", "Keys that reads found to differ and that are to be looked at.", float64(s.ReadRepair.Waiting))
	emit.addCounter("readrepair_dropped_total", "Such keys left alone because too many were waiting.", s.ReadRepair.Dropped)
	emit.addCounter("readrepair_surveys_total", "Keys whose owners were asked what they hold.", s.ReadRepair.Surveys)
	emit.addCounter("readrepair_behind_total", "Owners that lacked something then.", s.ReadRepair.Behind)
	emit.addCounter("readrepair_healed_total", "Of these, the ones that have it now.", s.ReadRepair.Healed)
	emit.addCounter("readrepair_failed_total", "Of these, the ones that have not, and keys whose owners could not be asked.", s.ReadRepair.Failed)
	emit.addGauge("strain_late_seconds", "How late timers fire on average over some tenths of a second: above 0.002, repairs give way.",
		s.lag.Seconds())
	emit.addFlag("repairs_yielding", "1 while repairs give way to requests.", s.yielding)
}

// collectRepairs exports all repair metrics, including those that are labeled by member.
func (n *Node) collectRepairs(emit emitter) {
	s, members := n.sampleRepairs(), n.otherMembers()
	s.collectAll(emit)
	emit.addGauge("data_lost_partitions", "Partitions of which every replica lost its disk, until an operator acknowledges the loss.",
		float64(len(n.loss.reportCopies().Lost)))
	for _, o := range groupHintsByMember(s, members) {
		emit.addGauge("hints_owed", "What a member missed: writes, and records kept in its place.", float64(o.count), "target", o.member)
		emit.addGauge("hints_owed_bytes", "Bytes of that as stored, about.", float64(o.bytes), "target", o.member)
		emit.addGauge("hints_oldest_seconds", "Age of the oldest of it; 0 if nothing is owed.", o.oldest, "target", o.member)
		emit.addCounter("hints_dropped_total", "Hints dropped at a limit and left to comparisons.", o.dropped, "target", o.member)
	}
	for _, m := range members {
		emit.addFlag("reap_missing", "1 if deletes wait for the member.", slices.Contains(s.Reap.Missing, m.id), "member", m.name)
	}
}

// namedMember is the id and the name of a cluster member.
type namedMember struct {
	id   kv.NodeID
	name string
}

// otherMembers returns the members of all active layouts except this node. Each name occurs once, and the
// newest layout takes precedence.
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

// hintBacklog sums up the pending hints for one member.
type hintBacklog struct {
	member       string
	count, bytes int64
	oldest       float64 // age of the oldest hint, in seconds
	dropped      uint64
}

// formerMembers is the label for the hints of all nodes that have left the cluster. They share one label, so
// that the number of labels stays bounded.
const formerMembers = "(former members)"

// groupHintsByMember returns the hint backlog of every member, even if it is empty, followed by one entry for
// all former members.
func groupHintsByMember(s repairSample, members []namedMember) []hintBacklog {
	all := make([]hintBacklog, 0, len(members)+1)
	for _, m := range members {
		all = append(all, hintBacklog{member: m.name})
	}
	all = append(all, hintBacklog{member: formerMembers})
	for _, o := range s.Hints.Owed {
		i := slices.IndexFunc(members, func(m namedMember) bool { return m.id == o.Target })
		if i < 0 {
			i = len(members)
		}
		all[i].add(s, o)
	}
	return all
}

func (d *hintBacklog) add(s repairSample, o hints.Owed) {
	d.count += int64(o.Missed.Count + o.Kept.Count)
	d.bytes += o.Missed.Bytes + o.Kept.Bytes
	d.dropped += o.Dropped
	for _, oldest := range []time.Time{o.Missed.Oldest, o.Kept.Oldest} {
		if !oldest.IsZero() {
			d.oldest = max(d.oldest, s.ageOf(oldest))
		}
	}
}
