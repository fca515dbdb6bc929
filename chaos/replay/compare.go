package replay

import (
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/starling-kv/starling/chaos/linear"
)

// listReplays returns the sequences of Redis commands that an operation may have been equivalent to.
func listReplays(o *operation, streamIDs []string) [][][]string {
	replays := [][][]string{nil}
	for i, c := range o.commands {
		var got *linear.Reply
		if o.outcome == linear.OK {
			got = &o.replies[i]
		}
		var longer [][][]string
		for _, choice := range listChoices(c, got, streamIDs) {
			for _, r := range replays {
				longer = append(longer, append(slices.Clip(r), choice))
			}
		}
		replays = longer
	}
	return replays
}

// listChoices replaces a command that lets the server choose by deterministic commands. The reply shows what the server
// chose. If got is nil, there is no reply, and every choice is possible.
func listChoices(c command, got *linear.Reply, streamIDs []string) [][]string {
	switch c.name {
	case "SPOP":
		return listPops(c, got)
	case "XADD":
		return listAdditions(c, got, streamIDs)
	case "SRANDMEMBER":
		return [][]string{{"SMEMBERS", c.model[1]}}
	case "HRANDFIELD":
		return [][]string{{"HGETALL", c.model[1]}}
	case "ZRANDMEMBER":
		return [][]string{{"ZRANGE", c.model[1], "0", "-1", "WITHSCORES"}}
	case "RANDOMKEY":
		return [][]string{{"KEYS", "*"}}
	case "BLPOP", "BRPOP", "BZPOPMIN", "BZPOPMAX":
		if m := c.model; len(m) == 4 { // once the client waits, either key may serve it
			return [][]string{m, {m[0], m[2], m[1], m[3]}}
		}
	}
	return [][]string{c.model}
}

// removeScript removes the given members, and returns all members that the set had.
const removeScript = `local all = redis.pcall('SMEMBERS', KEYS[1]) redis.pcall('SREM', KEYS[1], unpack(ARGV)) return all`

// listPops handles SPOP with a count of at most two.
func listPops(c command, got *linear.Reply) (choices [][]string) {
	remove := []string{"EVAL", removeScript, "1", c.model[1]}
	if got != nil {
		return [][]string{slices.Concat(remove, got.Flatten())}
	}
	for i, first := range allMembers {
		for _, second := range allMembers[i:] {
			if first == second || len(c.model) > 2 {
				choices = append(choices, slices.Concat(remove, []string{first, second}))
			}
		}
	}
	return choices
}

// listAdditions handles XADD with the ID "*". Without a reply, the entry either has an ID that another reply shows, or its
// ID matters only for its position among those.
func listAdditions(c command, got *linear.Reply, streamIDs []string) (choices [][]string) {
	at := slices.Index(c.model, "*")
	if at < 0 || (got != nil && got.Kind != linear.Bulk) {
		return [][]string{c.model}
	}
	ids := []string{"1000000-*"} // above the IDs that clients choose, and below all timestamps
	for _, id := range streamIDs {
		if milliseconds, _, _ := strings.Cut(id, "-"); len(milliseconds) >= timestampDigits {
			ids = append(ids, id, milliseconds+"-*")
		}
	}
	if got != nil {
		ids = []string{got.Text}
	}
	for _, id := range ids {
		choices = append(choices, slices.Replace(slices.Clone(c.model), at, at+1, id))
	}
	return choices
}

// timestampDigits is the length of a Unix time in milliseconds.
const timestampDigits = 13

var streamID = regexp.MustCompile(`^[1-9]\d*-\d+$`)

// appendStreamIDs appends the entry IDs in the replies that ids does not have yet.
func appendStreamIDs(ids []string, replies []linear.Reply) []string {
	for _, r := range replies {
		if ids = appendStreamIDs(ids, r.Elements); streamID.MatchString(r.Text) && !slices.Contains(ids, r.Text) {
			ids = append(ids, r.Text)
		}
	}
	return ids
}

// matchReplies reports whether the operation's replies agree with those of Redis.
func matchReplies(o *operation, want []linear.Reply, expiries map[int]interval) bool {
	for i, c := range o.commands {
		if !matchReply(c, o.replies[i], want[i], o.effectTime(), expiries) {
			return false
		}
	}
	return true
}

func matchReply(c command, got, want linear.Reply, when interval, expiries map[int]interval) bool {
	if isError(got) || isError(want) {
		return got.Kind == want.Kind && errorCode(got) == errorCode(want)
	}
	switch name := c.model[0]; name {
	case "TTL", "PTTL", "EXPIRETIME", "PEXPIRETIME":
		return matchExpiry(name, got, want, when, expiries)
	case "SPOP", "SRANDMEMBER", "RANDOMKEY":
		return matchSample(c, got, joinGroups(want, 1, 1))
	case "HRANDFIELD", "ZRANDMEMBER":
		return matchSample(c, got, joinGroups(want, 2, sampleWidth(c)))
	case "SMEMBERS", "SDIFF", "SINTER", "SUNION", "HKEYS", "HVALS", "KEYS":
		return got.Kind == want.Kind && slices.Equal(joinGroups(got, 1, 1), joinGroups(want, 1, 1))
	case "HGETALL":
		return got.Kind == want.Kind && slices.Equal(joinGroups(got, 2, 2), joinGroups(want, 2, 2))
	case "OBJECT", "MEMORY", "DUMP": // these describe the storage, so they agree only on whether the key exists
		return got.Kind == want.Kind
	case "XINFO":
		return equalReplies(dropFields(got, incomparableFields), dropFields(want, incomparableFields))
	case "XPENDING":
		return equalReplies(dropIdleTimes(got), dropIdleTimes(want))
	}
	if c.route != nil {
		return matchResponse(got, want)
	}
	return equalReplies(got, want)
}

func equalReplies(a, b linear.Reply) bool {
	isZero := func(r linear.Reply) bool { return r.Text == "0" || r.Text == "-0" } // Redis keeps the sign only in large sorted sets
	return a.Kind == b.Kind && (a.Text == b.Text || (isZero(a) && isZero(b))) && slices.EqualFunc(a.Elements, b.Elements, equalReplies)
}

func isError(r linear.Reply) bool { return r.Kind == linear.Error }

// errorCode returns the first word of an error. The rest differs between versions of Redis.
func errorCode(r linear.Reply) string {
	code, _, _ := strings.Cut(r.Text, " ")
	if code == "-UNBLOCKED" { // the stream was deleted while the client waited, which never happens in a replay
		return "-NOGROUP"
	}
	return code
}

// joinGroups splits an array into groups of the given size, and returns the first width elements of each, sorted.
func joinGroups(r linear.Reply, size, width int) (groups []string) {
	for group := range slices.Chunk(r.Flatten(), size) {
		groups = append(groups, strings.Join(group[:min(width, len(group))], " "))
	}
	slices.Sort(groups)
	return groups
}

// sampleWidth returns 2 if a command returns random items with their values or scores, and otherwise 1.
func sampleWidth(c command) int { return max(1, len(c.model)-2) }

// matchSample reports whether got is a possible random selection from all.
func matchSample(c command, got linear.Reply, all []string) bool {
	if len(c.model) < 3 {
		return (got.Kind == linear.Null && len(all) == 0) || slices.Contains(all, got.Text)
	}
	sample := joinGroups(got, sampleWidth(c), sampleWidth(c))
	if slices.ContainsFunc(sample, func(item string) bool { return !slices.Contains(all, item) }) {
		return false
	}
	count, _ := strconv.Atoi(c.model[2])
	if count < 0 { // items may repeat
		return len(all) == 0 || len(sample) == -count
	}
	return len(sample) == min(count, len(all)) && len(slices.Compact(sample)) == len(sample)
}

// matchExpiry reports whether got fits the TTL whose number Redis has replied with.
func matchExpiry(name string, got, want linear.Reply, when interval, expiries map[int]interval) bool {
	unit := time.Second
	if name[0] == 'P' {
		unit = time.Millisecond
	}
	reported, left := toDuration(got, unit), toDuration(want, unit)
	if reported < 0 || left < 0 {
		return reported == left
	}
	if strings.HasSuffix(name, "TIME") {
		epoch := time.Unix(0, 0)
		when, left = interval{epoch, epoch}, time.Until(epoch.Add(left))
	}
	expiry := expiries[toTTLNumber(left)]
	return !when.from.Add(reported-unit).After(expiry.to) && !when.to.Add(reported+unit).Before(expiry.from)
}

func toDuration(r linear.Reply, unit time.Duration) time.Duration {
	n, _ := strconv.ParseInt(r.Text, 10, 64)
	return time.Duration(n) * unit
}

var (
	// clockFields are the fields of XINFO that depend on the time.
	clockFields = []string{"idle", "inactive", "seen-time", "active-time"}
	// incomparableFields adds those that describe Redis' memory, and the estimates that differ between its versions.
	incomparableFields = append([]string{"radix-tree-keys", "radix-tree-nodes", "lag", "entries-read"}, clockFields...)
)

// dropFields returns a reply of XINFO without the named fields, and without the delivery times of pending entries.
func dropFields(r linear.Reply, names []string) linear.Reply {
	var kept []linear.Reply
	for i := 0; i < len(r.Elements); i++ {
		if e := r.Elements[i]; slices.Contains(names, e.Text) {
			i++
		} else if e.Kind != linear.Integer || len(e.Text) < timestampDigits {
			kept = append(kept, dropFields(e, names))
		}
	}
	r.Elements = kept
	return r
}

// dropIdleTimes returns a reply of XPENDING without the idle times of its entries.
func dropIdleTimes(r linear.Reply) linear.Reply {
	r.Elements = slices.Clone(r.Elements)
	for i, entry := range r.Elements {
		if e := entry.Elements; len(e) == 4 && e[2].Kind == linear.Integer {
			r.Elements[i].Elements = []linear.Reply{e[0], e[1], e[3]}
		}
	}
	return r
}
