package node

import (
	"math"
	"regexp"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"

	"github.com/starling-kv/starling/hints"
	"github.com/starling-kv/starling/internal/diagnostics/trace"
	"github.com/starling-kv/starling/internal/diagnostics/whatif"
	"github.com/starling-kv/starling/internal/recovery"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/node/core"
)

// registerMetrics registers the node's metrics and the standard Go and process metrics.
func (n *Node) registerMetrics() {
	// The default heap metrics include garbage, which can be three times the live heap, and hides a slow leak.
	liveHeap := collectors.GoRuntimeMetricsRule{Matcher: regexp.MustCompile(`^/gc/heap/live:bytes$`)}
	goMetrics := collectors.NewGoCollector(collectors.WithGoCollectorRuntimeMetrics(liveHeap))
	n.registry.MustRegister(goMetrics, collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}), collector{n})
}

// collector exports all metrics of the node except those of the HTTP and Redis servers. Operators depend on
// the metric names, so they must not change. It implements [prometheus.Collector].
type collector struct{ *Node }

// Describe sends no descriptions, because the set of metrics changes while the node runs.
func (collector) Describe(chan<- *prometheus.Desc) {}

// Collect sends the current value of every metric.
func (c collector) Collect(out chan<- prometheus.Metric) {
	emit := newEmitter(out)
	emit.addGauge("build_info", "Always 1. The labels give the Starling and Go versions.", 1,
		"version", Version(), "goversion", runtime.Version())
	c.collectStandby(emit)
	c.collectStore(emit)
	if c.isStandby() {
		return
	}
	emit.addCounter("replica_reused_dots_total",
		"Times that two different writes had the same version ID (dot). A value above 0 means that a disk was copied.", c.Replica().ReusedDots())
	emit.addGauge("clock_off_seconds", "How far this machine's system clock is ahead of the cluster's median clock.",
		c.ClockOffset().Seconds())
	c.collectAccess(emit)
	c.collectCoordinator(emit)
	c.collectTraceExport(emit)
	c.collectWhatIf(emit)
	c.collectBackground(emit)
	c.collectQuotas(emit)
	c.collectTransport(emit)
	c.collectMembers(emit)
	c.collectTimestamps(emit)
	c.collectRepairs(emit)
	collectLinks(emit, c.LinkStatus())
	collectRebalancing(emit, c.Rebalancing())
}

// splitLabels separates a list in which label names and values alternate.
func splitLabels(labels []string) (names, values []string) {
	for label := range slices.Chunk(labels, 2) {
		names, values = append(names, label[0]), append(values, label[1])
	}
	return names, values
}

// emitter exports one metric. labels alternates between label names and values.
type emitter func(kind prometheus.ValueType, name, help string, v float64, labels ...string)

// newEmitter returns an emitter for one scrape. It drops repetitions of a series, which would make the whole scrape fail. They occur
// while a wiped node and its successor are both members, because labels identify members by name.
func newEmitter(out chan<- prometheus.Metric) emitter {
	isSent := make(map[string]bool)
	return func(kind prometheus.ValueType, name, help string, v float64, labels ...string) {
		series := name + "\x00" + strings.Join(labels, "\x00")
		if isSent[series] {
			return
		}
		isSent[series] = true
		names, values := splitLabels(labels)
		out <- prometheus.MustNewConstMetric(prometheus.NewDesc("starling_"+name, help, names, nil), kind, v, values...)
	}
}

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
	emit.addFlag("access_closed", "1 if all clients need access tokens, including local ones.", known.AuthRequired())
	emit.addGauge("access_tokens", "Number of valid access tokens.", float64(len(tokens)))
	emit.addGauge("access_tokens_expiring", "Access tokens in use that expire within two weeks, or have just expired.",
		float64(len(known.ListExpiring(time.Now()))))
	emit.addGauge("access_next_end_timestamp_seconds", "When the next access token expires, or +Inf if none does.", next)
}

func (n *Node) collectCoordinator(emit emitter) {
	s := n.Coordinator().Stats()
	emit.addCounter("coordinator_hedges_total", "Hedged requests: requests sent to an additional replica because the first choice was slow.",
		s.Hedges)
	const sessionReads = "Reads in sessions. The path is replica if the read needed no majority, and otherwise quorum."
	emit.addCounter("session_reads_total", sessionReads, s.SessionReplicaReads, "path", "replica")
	emit.addCounter("session_reads_total", sessionReads, s.SessionQuorumReads, "path", "quorum")
	emit.addCounter("coordinator_probes_total", "Requests sent to a slow node to check whether it has recovered.", s.Probes)
	emit.addCounter("coordinator_pings_total", "Requests that checked whether a replica is responsive before a write was forwarded.", s.Pings)
	emit.addCounter("coordinator_rescues_total",
		"Requests sent to an additional node because the first choice did not respond for a long time.", s.Rescues)
	emit.addCounter("coordinator_forwards_total", "Writes that this node forwarded to a replica of the key, which then coordinated them.",
		s.Forwards)
	emit.addCounter("coordinator_home_terms_total", "Times that this node became the home (leader) for a partition's linearizable keys.",
		s.Homes)
	emit.addCounter("coordinator_restarts_total", "Requests restarted because nodes disagreed about the assignment of replicas.", s.Restarts)
	emit.addCounter("coordinator_behind_total", "Replies to reads in which a replica was out of date.", s.StaleReplies)
	emit.addCounter("coordinator_unreached_total", "Requests that did not reach their quorum.", s.QuorumFailures)
	emit.addCounter("coordinator_many_siblings_total", "Writes that left a key with many siblings.", s.Siblings)
	latencies := n.Coordinator().PeerLatencies()
	for _, m := range n.Views().Current().Members() {
		if p98, ok := latencies[m.ID]; ok && m.ID != n.ID() {
			emit.addGauge("coordinator_peer_p98_seconds", "This node's estimate of the 98th percentile of a peer's read latency.",
				p98.Seconds(), "peer", m.Name)
		}
	}
}

func (n *Node) collectTraceExport(emit emitter) {
	var s trace.ExportStats
	if e := n.cfg.TraceExporter; e != nil {
		s = e.Stats()
	}
	emit.addCounter("traces_exported_total", "Traces that the OpenTelemetry collector has accepted.", s.Sent)
	for reason, count := range map[string]uint64{"send_failed": s.Failed, "queue_full": s.QueueFull, "rate_limit": s.RateLimited} {
		emit.addCounter("traces_dropped_total", "Sampled requests that were not exported. The reason is send_failed, queue_full or rate_limit.",
			count, "reason", reason)
	}
}

// collectWhatIf exports the estimated effect of other quorum sizes, over all buckets and for this node's
// requests of the last hour.
func (n *Node) collectWhatIf(emit emitter) {
	report := whatif.Estimate(n.Coordinator().WhatIf(whatif.LastHour))
	emit.addGauge("whatif_surveyed_reads", "Reads of the last hour that were sampled by querying all replicas.", float64(report.Surveyed))
	emit.addGauge("whatif_timed_writes", "Writes of the last hour whose acknowledgements were timed.", float64(report.Timed))
	for _, o := range report.ByR {
		labels := emit.addWhatIfOption("whatif_", "read", "r", o)
		if o.Missed != nil {
			emit.addGauge("whatif_missed_ratio", "Fraction of reads that would have missed an acknowledged write.", o.Missed.Ratio, labels...)
			emit.addGauge("whatif_missed_high_ratio", "Upper 95% confidence bound of the fraction of stale reads.", o.Missed.High, labels...)
		}
	}
	for _, o := range report.ByW {
		emit.addWhatIfOption("whatif_write_", "write", "w", o)
	}
}

// addWhatIfOption exports the estimated failure ratio and latencies for one read or write quorum size, and
// returns the labels of those metrics.
func (s emitter) addWhatIfOption(prefix, request, count string, o whatif.Option) (labels []string) {
	labels = []string{"n", strconv.Itoa(o.N), count, strconv.Itoa(o.Count)}
	s.addGauge(prefix+"failed_ratio", "Fraction of "+request+"s that would have failed.", o.Failed.Ratio, labels...)
	if o.P99 > 0 {
		s.addGauge(prefix+"p50_seconds", "Estimated median "+request+" latency.", o.P50, labels...)
		s.addGauge(prefix+"p99_seconds", "Estimated 99th percentile of "+request+" latency.", o.P99, labels...)
	}
	return labels
}

func (n *Node) collectStore(emit emitter) {
	s := n.Store().Stats()
	emit.addCounter("store_updates_total", "Updates that the store has completed.", s.Updates)
	emit.addCounter("store_commits_total", "Transactions committed to the storage engine.", s.Commits)
	emit.addCounter("store_syncs_total", "Transactions that were synced to disk.", s.Syncs)
	emit.addCounter("store_bytes_total", "Bytes written to the storage engine.", s.Bytes)
	emit.addCounter("store_corrupt_total", "Corrupt values that reads have encountered.", s.Corrupt)
	emit.addCounter("store_mended_total", "Damaged parts of files that were restored to their original contents.", s.Disk.Repaired)
	emit.addCounter("store_lost_blocks_total",
		"Damaged parts of files that the node could not correct by itself, so that their entries were lost on this node.", s.Disk.Lost)
	emit.addCounter("store_cache_hits_total", "Record reads served from the cache.", s.CacheHits)
	emit.addCounter("store_cache_warmed_total", "Records loaded into the cache in the background after startup.", s.CacheWarm)
	emit.addCounter("store_cache_misses_total", "Record reads that missed the cache.", s.CacheMiss)
	emit.addGauge("store_queue_updates", "Updates waiting for the disk.", float64(s.QueueLen))
	emit.addGauge("store_filter_bytes", "Memory used by the Bloom filters of stored keys.", float64(s.FilterBytes))
	emit.addGauge("store_free_bytes", "Free space on the disk.", float64(s.Free))
	emit.addGauge("store_least_free_bytes", "Free disk space below which writes are rejected.", float64(n.Options().Storage.LowWater))
	if s.Sync > 0 {
		emit.addGauge("store_sync_seconds", "Typical disk latency of recent synced writes.", s.Sync.Seconds())
	}
	emit.addGauge("store_state", "State of the store: 0 ok, 1 disk full, 2 failed, 3 out of file descriptors.", float64(s.State))
}

func (n *Node) collectTransport(emit emitter) {
	s, gossip := n.tcp.Stats(), n.gossip.Stats()
	emit.addCounter("transport_calls_total", "Calls made to other nodes.", s.Calls)
	emit.addCounter("transport_received_bytes_total", "Bytes received from other nodes.", s.BytesIn)
	emit.addCounter("transport_sent_bytes_total", "Bytes sent to other nodes.", s.BytesOut)
	emit.addCounter("transport_refused_total", "Calls and replies rejected because a queue was full.", s.Refused)
	emit.addCounter("transport_corrupt_frames_total", "Corrupt frames received. Each one closes its connection.", s.CorruptFrames)
	emit.addGauge("transport_connections", "Connections to other nodes.", float64(s.Connections))
	emit.addCounter("gossip_contacts_total", "Gossip state exchanges started to discover or update other nodes.", gossip.Contacts)
	emit.addCounter("gossip_contacts_failed_total", "Gossip state exchanges that failed.", gossip.ContactsFailed)
}

// collectMembers exports which members and how many replicas this node can reach.
func (n *Node) collectMembers(emit emitter) {
	newest := n.Views().Current().Newest()
	if newest == nil {
		return
	}
	copies, unreached := n.countReachableReplicas(newest), n.outbound.ListUnreachable()
	emit.addGauge("copies_wanted", "Number of replicas of each partition at the default replication factor.", float64(copies.Wanted))
	emit.addGauge("copies_fewest",
		"Number of replicas that this node can reach in the worst-affected partition, at the default replication factor.", float64(copies.Fewest))
	emit.addGauge("partitions_short", "Partitions without a reachable majority of replicas, in which quorum requests fail.",
		float64(copies.BelowQuorum))
	for _, m := range n.otherMembers() {
		is := slices.ContainsFunc(unreached, func(u schema.UnreachablePeer) bool { return u.Node == m.name })
		emit.addFlag("member_unreached", "1 if this node cannot connect to the member.", is, "member", m.name)
	}
}

// collectTimestamps exports the expiry time of the TLS certificate and the time of the last backup.
func (n *Node) collectTimestamps(emit emitter) {
	if cert, err := n.certificate.Get(nil); err == nil {
		emit.addGauge("certificate_end_timestamp_seconds", "When the node's TLS certificate expires.",
			float64(cert.Leaf.NotAfter.Unix()))
	}
	if last, err := n.LastBackup(); err == nil && last != nil {
		emit.addGauge("backup_timestamp_seconds", "Start time of the last backup that was reported to this node.", float64(last.Time.Unix()))
		if last.Point != nil {
			emit.addGauge("backup_point_timestamp_seconds", "Time of the oldest partition in the last restore point of backup follow.",
				float64(last.Point.Unix()))
		}
		emit.addFlag("backup_whole", "1 if all replicas were reachable during the last backup, and 0 if a member was down.", last.Complete)
		for reason, count := range map[string]int{"lost": last.Lost, "unread": last.Unread, "inconsistent": last.Inconsistent} {
			emit.addGauge("backup_incomplete_partitions", "Partitions of the last backup that are lost, unread or inconsistent.",
				float64(count), "reason", reason)
		}
	}
}

// rebalancePhases lists the phases of a rebalancing. The index of a phase is its value in the metric
// change_phase.
var rebalancePhases = []string{"", schema.PhaseCopy, schema.PhasePaused, schema.PhaseCatchUp}

// collectRebalancing exports the progress of a rebalancing. now is nil if none is running.
func collectRebalancing(emit emitter, now *schema.Change) {
	if now == nil {
		now = new(schema.Change)
	}
	emit.addGauge("change_phase",
		"Phase of rebalancing: 0 none, 1 new replicas are copying, 2 copying is paused, 3 the old and new replicas are both in use.",
		float64(slices.Index(rebalancePhases, now.Phase)))
	emit.addGauge("change_replicas_left", "Partition replicas that still have to catch up before the rebalancing can finish.",
		float64(now.Left))
	emit.addGauge("change_bytes_left", "Approximate bytes that new replicas still have to copy.", float64(now.Bytes))
	emit.addGauge("change_still_seconds", "Time since the rebalancing last made progress, or 0 if none is running.", now.StalledSeconds)
	for _, w := range now.Waits {
		emit.addGauge("change_waits", "1 if the rebalancing is waiting for the member.", 1, "member", w.Node)
	}
}

// repairSample holds the values of all repair metrics at one time.
type repairSample struct {
	core.RepairStats

	at         time.Time
	ledger     recovery.Stats
	registered bool
	lag        time.Duration // average scheduler lag: how late timers fire
	yielding   bool          // whether repairs are slowed down in favor of client requests
}

func (n *Node) sampleRepairs() repairSample {
	return repairSample{
		at: time.Now(), RepairStats: n.RepairStats(), ledger: n.Tracker().Stats(), registered: n.Registered(),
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
	emit.addCounter("hints_replayed_total", "Hints delivered to their target nodes.", s.Hints.Replayed)
	emit.addCounter("hints_redirected_total", "Hints reassigned to other target nodes.", s.Hints.Redirected)
	emit.addCounter("hints_failed_total", "Failed attempts to deliver hints.", s.Hints.Failed)
	emit.addCounter("antientropy_exchanges_total", "Completed comparisons of a partition with another replica.", s.AntiEntropy.Exchanges)
	emit.addCounter("antientropy_clean_total", "Completed comparisons that found no difference.", s.AntiEntropy.Clean)
	emit.addCounter("antientropy_put_off_total", "Comparisons that were postponed.", s.AntiEntropy.Postponed)
	emit.addCounter("antientropy_keys_differ_total",
		"Keys that differed between replicas, excluding differences caused by writes in progress.", s.AntiEntropy.KeysDiffer)
	emit.addCounter("antientropy_keys_healed_total", "Keys that anti-entropy has repaired.", s.AntiEntropy.KeysRepaired)
	emit.addCounter("antientropy_compared_bytes_total", "Bytes exchanged to compare replicas.", s.AntiEntropy.ComparedBytes)
	emit.addCounter("antientropy_streamed_bytes_total", "Bytes of records fetched in bulk, as whole key ranges.", s.AntiEntropy.StreamedBytes)
	emit.addCounter("antientropy_streamed_records_total", "Records fetched in bulk, as whole key ranges.", s.AntiEntropy.StreamedRecords)
	emit.addCounter("antientropy_fed_keys_total", "Newly written keys announced to nodes that are copying data from this node.", s.FedKeys)
	emit.addGauge("antientropy_oldest_clean_seconds",
		"Longest time since any partition was last confirmed to match another replica. Before the first match, it counts from startup.",
		s.ageOf(s.AntiEntropy.OldestClean))
	emit.addCounter("scrub_leaves_total", "Key ranges on this node that scrubbing has verified.", s.AntiEntropy.Scrub.Leaves)
	emit.addCounter("scrub_damaged_total", "Key ranges in which scrubbing found damaged or lost records.", s.AntiEntropy.Scrub.Damaged)
	emit.addCounter("scrub_values_total", "Large values, stored outside their records, that scrubbing has verified.",
		s.AntiEntropy.Scrub.Values)
	emit.addCounter("scrub_values_lost_total", "Large values that scrubbing found damaged or missing.", s.AntiEntropy.Scrub.ValuesLost)
	emit.addCounter("scrub_values_healed_total", "Damaged or missing large values fetched from another replica.",
		s.AntiEntropy.Scrub.ValuesRepaired)
	emit.addGauge("antientropy_doubted_leaves", "Key ranges with damaged or lost records, not yet repaired from all other replicas.",
		float64(s.ledger.SuspectLeaves))
	s.collectRecovery(emit)
	s.collectReadRepair(emit)
}

func (s repairSample) collectRecovery(emit emitter) {
	emit.addFlag("standing_registered",
		"1 once enough members have confirmed that this node's disk was not rolled back, so that it may serve its data.", s.registered)
	emit.addCounter("standing_falls_total", "Times that the node has detected data loss on its disk. A restart does not reset the count.",
		s.ledger.DataLosses)
	emit.addFlag("standing_fallen", "1 while the node is catching up after data loss.", s.ledger.OutOfSync > 0 || s.ledger.QuarantinePending)
	emit.addGauge("standing_partitions", "Partitions of which the node is a replica.", float64(s.ledger.Partitions))
	emit.addGauge("standing_fallen_partitions",
		"Partitions that this node still has to copy from the other replicas. It does not count toward read quorums in them.",
		float64(s.ledger.OutOfSync))
	emit.addGauge("quarantine_records", "Records from a rolled-back disk that are withheld from clients until an operator reviews them.",
		float64(s.Quarantined))
	emit.addCounter("reap_rounds_total", "Rounds of tombstone garbage collection started by this node.", s.Reap.Rounds)
	emit.addCounter("reap_confirmed_total", "Records that all required members have confirmed for garbage collection.", s.Reap.Confirmed)
	emit.addCounter("reap_scanned_total", "Records that this node has read in search of garbage.", s.Reap.Scanned)
	emit.addCounter("reap_reaped_total", "Records from which this node has removed tombstones or expired values.", s.Reap.Reaped)
	emit.addCounter("reap_refused_total", "Garbage collection batches postponed because a member refused or was down.", s.Reap.Refused)
	emit.addGauge("reap_waiting_seconds", "Age of the oldest tombstone that is overdue for garbage collection; 0 if there is none.",
		s.ageOrZero(s.Reap.Oldest))
	emit.addGauge("reap_blocked_seconds", "How long garbage collection has been blocked; 0 if it is not. A restart of the node resets it.",
		s.ageOrZero(s.Reap.BlockedSince))
	emit.addGauge("surplus_records",
		"Records that moved to other nodes in a rebalancing. This node keeps them until the new replicas have them.", float64(s.Cleanup.Unowned))
	emit.addCounter("surplus_dropped_total", "Records that this node has deleted because they moved to other nodes.", s.Cleanup.Dropped)
	emit.addCounter("surplus_failed_total",
		"Batches of moved records that this node could not delete completely, because a new replica did not accept them.", s.Cleanup.Failed)
}

func (s repairSample) collectReadRepair(emit emitter) {
	emit.addGauge("readrepair_waiting", "Keys queued for read repair.", float64(s.ReadRepair.Waiting))
	emit.addCounter("readrepair_dropped_total", "Keys not repaired because the read repair queue was full.", s.ReadRepair.Dropped)
	emit.addCounter("readrepair_surveys_total", "Keys for which read repair queried all replicas.", s.ReadRepair.Surveys)
	emit.addCounter("readrepair_behind_total", "Stale replicas found by read repair.", s.ReadRepair.Behind)
	emit.addCounter("readrepair_healed_total", "Stale replicas that read repair has updated.", s.ReadRepair.Repaired)
	emit.addCounter("readrepair_failed_total", "Read repairs that could not query or update a replica.", s.ReadRepair.Failed)
	emit.addGauge("strain_late_seconds",
		"Scheduler lag: the recent average delay of timers. Above 0.002 seconds, the node considers itself busy and slows down repairs.",
		s.lag.Seconds())
	emit.addFlag("repairs_yielding", "1 while repairs are slowed down in favor of client requests.", s.yielding)
}

// collectRepairs exports all repair metrics, including those that are labeled by member.
func (n *Node) collectRepairs(emit emitter) {
	s, members := n.sampleRepairs(), n.otherMembers()
	s.collectAll(emit)
	emit.addGauge("data_lost_partitions",
		"This node's partitions in which every replica lost its disk. They count until you run starling cluster acknowledge-loss.",
		float64(len(n.loss.ReportCopies().Lost)))
	for _, o := range groupHintsByMember(s, members) {
		emit.addGauge("hints_owed", "Pending hints for the target.", float64(o.count), "target", o.member)
		emit.addGauge("hints_owed_bytes", "Approximate size of the pending hints for the target.", float64(o.bytes), "target", o.member)
		emit.addGauge("hints_oldest_seconds", "Age of the oldest pending hint for the target; 0 if there is none.", o.oldest, "target", o.member)
		emit.addCounter("hints_dropped_total", "Hints dropped because of a size limit. Anti-entropy repairs the affected keys.",
			o.dropped, "target", o.member)
	}
	for _, m := range members {
		emit.addFlag("reap_missing", "1 if tombstone garbage collection is waiting for the member.",
			slices.Contains(s.Reap.Missing, m.id), "member", m.name)
	}
}

// namedMember is the id and the name of a cluster member.
type namedMember struct {
	id   kv.NodeID
	name string
}

// otherMembers returns the cluster members other than this node, from both the old and the new ring layout
// during a rebalancing. Each name occurs once, and the newest layout takes precedence.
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

// formerMembers is the metric label for the hints addressed to nodes that have left the cluster. All such
// nodes share one label, so that the number of labels stays bounded.
const formerMembers = "(former members)"

// groupHintsByMember returns the hint backlog of every member, even if it is empty, followed by one entry for
// all former members.
func groupHintsByMember(s repairSample, members []namedMember) []hintBacklog {
	all := make([]hintBacklog, 0, len(members)+1)
	for _, m := range members {
		all = append(all, hintBacklog{member: m.name})
	}
	all = append(all, hintBacklog{member: formerMembers})
	for _, o := range s.Hints.Backlogs {
		i := slices.IndexFunc(members, func(m namedMember) bool { return m.id == o.Target })
		if i < 0 {
			i = len(members)
		}
		all[i].add(s, o)
	}
	return all
}

func (d *hintBacklog) add(s repairSample, o hints.Backlog) {
	d.count += int64(o.Missed.Count + o.Fallback.Count)
	d.bytes += o.Missed.Bytes + o.Fallback.Bytes
	d.dropped += o.Dropped
	for _, oldest := range []time.Time{o.Missed.Oldest, o.Fallback.Oldest} {
		if !oldest.IsZero() {
			d.oldest = max(d.oldest, s.ageOf(oldest))
		}
	}
}
