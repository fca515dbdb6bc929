package linear

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"time"
)

// Workload generates the commands for one object. The argument id is unique in a run, so that a value in a
// reply identifies the write that produced it.
type Workload interface {
	// Random returns a random one of the workload's commands.
	Random(rng *rand.Rand, id int) Command
	// Change returns a write whose effect depends on the current state of the workload's data, such as a
	// counter or a hash. If that data spans several records, the write must change at least two of them.
	Change(rng *rand.Rand, id int) Command
	// SmallChange returns a write that changes as few records as possible, without a script.
	SmallChange(rng *rand.Rand, id int) Command
	// Audit returns a script that reads the whole object.
	Audit() Command
}

func evalArgs(source string, keys []string, args ...string) []string {
	return slices.Concat([]string{"EVAL", source, strconv.Itoa(len(keys))}, keys, args)
}

// showSlots returns the reply that Redis would give to a read of the given values. An empty value is shown as
// "nil".
func showSlots(slots ...string) string {
	shown := make([]string, len(slots))
	for i, slot := range slots {
		shown[i] = cmp.Or(slot, redisNil)
	}
	return strings.Join(shown, " ")
}

// addToSlot adds amount to a number that the model stores as a string, and returns the new value.
func addToSlot(slot *string, amount int) string {
	old, _ := strconv.Atoi(*slot) // a missing key or field counts as 0
	*slot = strconv.Itoa(old + amount)
	return *slot
}

func integerReply(yes bool) string {
	if yes {
		return "1"
	}
	return "0"
}

// uniqueValue returns the number that the command with the given ID writes. The numbers are far apart, so
// that increments cannot turn one into another.
func uniqueValue(id int) string { return strconv.Itoa(id * 100_000) }

func getCommand(key string, slot int) Command {
	return Command{Args: []string{"GET", key}, Access: PlainRead, apply: func(s *objectState) string { return showSlots(s.slots[slot]) }}
}

func incrementCommand(key string, slot, amount int) Command {
	args := []string{"INCRBY", key, strconv.Itoa(amount)}
	if amount == 1 {
		args = []string{"INCR", key}
	}
	return Command{Args: args, apply: func(s *objectState) string { return addToSlot(&s.slots[slot], amount) }}
}

func deleteCommand(key string, slot int) Command {
	return Command{Args: []string{"DEL", key}, apply: func(s *objectState) string {
		existed := s.slots[slot] != ""
		s.slots[slot], s.ttl = "", 0
		return integerReply(existed)
	}}
}

// setCommand returns a SET command, with NX if ifAbsent is true. slot is the key's index in the model's
// state. Only the key at index 0 may have a TTL.
func setCommand(key string, slot, id int, ifAbsent bool, ttl time.Duration) Command {
	c := Command{Args: []string{"SET", key, uniqueValue(id)}, ttl: ttl}
	if ifAbsent {
		c.Args = append(c.Args, "NX")
	}
	if ttl > 0 {
		c.Args, c.ttlID = append(c.Args, "PX", strconv.FormatInt(ttl.Milliseconds(), 10)), id
	}
	c.apply = func(s *objectState) string {
		if ifAbsent && s.slots[slot] != "" {
			return redisNil
		}
		s.slots[slot], s.ttl = uniqueValue(id), c.ttlID
		return "OK"
	}
	return c
}

func auditKeysCommand(keys ...string) Command {
	return Command{
		Args: evalArgs("return redis.call('MGET', unpack(KEYS))", keys), Label: "script: MGET " + strings.Join(keys, " "), Access: ScriptRead,
		apply: func(s *objectState) string { return showSlots(s.slots[:len(keys)]...) },
	}
}

// Counter is a workload that only increments and reads a key. Increments commute, so none may be lost even
// while the bucket is not linearizable.
type Counter struct{ Key string }

// Random implements [Workload].
func (w Counter) Random(rng *rand.Rand, id int) Command {
	return pickOne(rng, w.Change(rng, id), w.Change(rng, id), getCommand(w.Key, 0), w.Audit())
}

// Change implements [Workload].
func (w Counter) Change(*rand.Rand, int) Command { return incrementCommand(w.Key, 0, 1) }

// SmallChange implements [Workload].
func (w Counter) SmallChange(rng *rand.Rand, id int) Command { return w.Change(rng, id) }

// Audit implements [Workload].
func (w Counter) Audit() Command { return auditKeysCommand(w.Key) }

// Register is a workload that uses one key as a register, a lock and a counter, with and without a TTL.
type Register struct {
	Counter

	// MinTTL is the shortest TTL that commands set. If it is zero, they set none.
	MinTTL time.Duration
}

// Set returns a SET of a unique value. A ttl of zero sets no TTL.
func (w Register) Set(id int, ifAbsent bool, ttl time.Duration) Command {
	return setCommand(w.Key, 0, id, ifAbsent, ttl)
}

// Delete returns a DEL command for the register's key.
func (w Register) Delete() Command { return deleteCommand(w.Key, 0) }

// Random implements [Workload].
func (w Register) Random(rng *rand.Rand, id int) Command {
	ttl := pickOne(rng, 0, 0, w.MinTTL+time.Duration(rng.IntN(500))*time.Millisecond)
	if w.MinTTL == 0 {
		ttl = 0
	}
	return pickOne(rng, w.Set(id, false, ttl), w.Set(id, true, ttl), w.Delete(),
		incrementCommand(w.Key, 0, 1), w.Change(rng, id), getCommand(w.Key, 0), getCommand(w.Key, 0), w.Audit())
}

// Change implements [Workload].
func (w Register) Change(*rand.Rand, int) Command {
	c := incrementCommand(w.Key, 0, 1)
	c.Args, c.Label = evalArgs("return redis.call('INCR', KEYS[1])", []string{w.Key}), "script: INCR "+w.Key
	return c
}

// pickTwoSlots returns two different random indexes into [objectState.slots].
func pickTwoSlots(rng *rand.Rand) (from, to int) {
	order := rng.Perm(len(objectState{}.slots))
	return order[0], order[1]
}

func applyTransfer(from, to, amount int) func(*objectState) string {
	return func(s *objectState) string {
		return showSlots(addToSlot(&s.slots[from], -amount), addToSlot(&s.slots[to], amount))
	}
}

// GroupBank is a workload with bank accounts in three keys that can change together atomically. Scripts
// transfer money and read all accounts, and plain commands access single accounts.
type GroupBank struct{ Keys [3]string }

// Random implements [Workload].
func (w GroupBank) Random(rng *rand.Rand, id int) Command {
	i := rng.IntN(len(w.Keys))
	overwrite := pickOne(rng, setCommand(w.Keys[i], i, id, rng.IntN(2) == 0, 0), deleteCommand(w.Keys[i], i))
	return pickOne(rng, w.Change(rng, id), w.Change(rng, id), w.SmallChange(rng, id), overwrite,
		getCommand(w.Keys[i], i), getCommand(w.Keys[i], i), w.Audit())
}

// Change implements [Workload].
func (w GroupBank) Change(rng *rand.Rand, id int) Command {
	const source = "return {redis.call('DECRBY', KEYS[1], ARGV[1]), redis.call('INCRBY', KEYS[2], ARGV[1])}"
	from, to := pickTwoSlots(rng)
	return Command{
		Args:  evalArgs(source, []string{w.Keys[from], w.Keys[to]}, strconv.Itoa(id)),
		Label: fmt.Sprintf("script: move %d from %s to %s", id, w.Keys[from], w.Keys[to]), apply: applyTransfer(from, to, id),
	}
}

// SmallChange implements [Workload].
func (w GroupBank) SmallChange(rng *rand.Rand, id int) Command {
	i := rng.IntN(len(w.Keys))
	return incrementCommand(w.Keys[i], i, id)
}

// Audit implements [Workload].
func (w GroupBank) Audit() Command { return auditKeysCommand(w.Keys[:]...) }

// HashBank is a workload with bank accounts in three fields of a hash.
type HashBank struct{ Key string }

func accountField(slot int) string { return string(rune('a' + slot)) }

func showAllSlots(s *objectState) string { return showSlots(s.slots[:]...) }

// Random implements [Workload].
func (w HashBank) Random(rng *rand.Rand, id int) Command {
	i := rng.IntN(len(objectState{}.slots))
	get, remove := getCommand(w.Key, i), deleteCommand(w.Key, i)
	get.Args, remove.Args = []string{"HGET", w.Key, accountField(i)}, []string{"HDEL", w.Key, accountField(i)}
	getMany := Command{Args: []string{"HMGET", w.Key, "a", "b", "c"}, Access: PlainRead, apply: showAllSlots}
	getAll := Command{Args: []string{"HGETALL", w.Key}, Access: PlainRead, apply: showAllSlots, normalize: orderAccounts}
	return pickOne(rng, w.Change(rng, id), w.Change(rng, id), w.Change(rng, id), w.SmallChange(rng, id),
		remove, get, getMany, getAll, w.Audit())
}

// orderAccounts converts the reply to HGETALL into the reply to an HMGET of all accounts.
func orderAccounts(elements []string) string {
	var s objectState
	for pair := range slices.Chunk(elements, 2) {
		slot := slices.Index([]string{"a", "b", "c"}, pair[0])
		if slot < 0 || len(pair) < 2 || s.slots[slot] != "" {
			return "malformed: " + strings.Join(elements, " ")
		}
		s.slots[slot] = pair[1]
	}
	return showAllSlots(&s)
}

// Change implements [Workload].
func (w HashBank) Change(rng *rand.Rand, id int) Command {
	const source = "return {redis.call('HINCRBY', KEYS[1], ARGV[1], '-' .. ARGV[3]), redis.call('HINCRBY', KEYS[1], ARGV[2], ARGV[3])}"
	from, to := pickTwoSlots(rng)
	return Command{
		Args:  evalArgs(source, []string{w.Key}, accountField(from), accountField(to), strconv.Itoa(id)),
		Label: fmt.Sprintf("script: move %d from %s to %s in %s", id, accountField(from), accountField(to), w.Key),
		apply: applyTransfer(from, to, id),
	}
}

// SmallChange implements [Workload].
func (w HashBank) SmallChange(rng *rand.Rand, id int) Command {
	i := rng.IntN(len(objectState{}.slots))
	return Command{Args: []string{"HSET", w.Key, accountField(i), uniqueValue(id)}, apply: func(s *objectState) string {
		added := s.slots[i] == ""
		s.slots[i] = uniqueValue(id)
		return integerReply(added)
	}}
}

// Audit implements [Workload].
func (w HashBank) Audit() Command {
	return Command{
		Args:  evalArgs("return redis.call('HMGET', KEYS[1], 'a', 'b', 'c')", []string{w.Key}),
		Label: "script: HMGET " + w.Key + " a b c", Access: ScriptRead, apply: showAllSlots,
	}
}

// Queue is a workload that simulates a job queue on Redis lists. It pushes jobs to the first list, moves jobs
// from the first list to the last list, and pops jobs from any list. Lists may name a single list, in which
// case every command touches only one key. The model stores each list as a string of elements separated by
// spaces.
type Queue struct{ Lists []string }

// pushLeft prepends an element to a list of the model, and returns the new length.
func pushLeft(list *string, element string) string {
	*list = strings.TrimSpace(element + " " + *list)
	return countElements(*list)
}

// popRight removes and returns the last element of a list of the model, or an empty string if the list is
// empty.
func popRight(list *string) string {
	cut := strings.LastIndexByte(*list, ' ')
	element := (*list)[cut+1:]
	*list = (*list)[:max(cut, 0)]
	return element
}

func countElements(list string) string { return strconv.Itoa(len(strings.Fields(list))) }

func jobName(id int) string { return "job" + strconv.Itoa(id) }

// Random implements [Workload].
func (w Queue) Random(rng *rand.Rand, id int) Command {
	i := rng.IntN(len(w.Lists))
	pop := Command{Args: []string{"RPOP", w.Lists[i]}, apply: func(s *objectState) string { return showSlots(popRight(&s.slots[i])) }}
	length := Command{
		Args: []string{"LLEN", w.Lists[i]}, Access: PlainRead, apply: func(s *objectState) string { return countElements(s.slots[i]) },
	}
	list := Command{
		Args: []string{"LRANGE", w.Lists[i], "0", "-1"}, Access: PlainRead, apply: func(s *objectState) string { return s.slots[i] },
	}
	return pickOne(rng, w.SmallChange(rng, id), w.SmallChange(rng, id), w.move(), w.move(), pop, pop, length, list, w.Audit())
}

func (w Queue) move() Command {
	last := len(w.Lists) - 1
	return Command{Args: []string{"LMOVE", w.Lists[0], w.Lists[last], "RIGHT", "LEFT"}, apply: func(s *objectState) string {
		job := popRight(&s.slots[0])
		if job != "" {
			pushLeft(&s.slots[last], job)
		}
		return showSlots(job)
	}}
}

// Change implements [Workload].
func (w Queue) Change(rng *rand.Rand, id int) Command {
	return pickOne(rng, w.move(), w.SmallChange(rng, id))
}

// SmallChange implements [Workload].
func (w Queue) SmallChange(_ *rand.Rand, id int) Command {
	return Command{
		Args: []string{"LPUSH", w.Lists[0], jobName(id)}, apply: func(s *objectState) string { return pushLeft(&s.slots[0], jobName(id)) },
	}
}

// Audit implements [Workload].
func (w Queue) Audit() Command {
	const source = "local all = {} for i, key in ipairs(KEYS) do all[i] = table.concat(redis.call('LRANGE', key, 0, -1), ' ') end " +
		"return table.concat(all, ' | ')"
	return Command{
		Args: evalArgs(source, w.Lists), Label: "script: LRANGE " + strings.Join(w.Lists, " | "), Access: ScriptRead,
		apply: func(s *objectState) string { return strings.Join(s.slots[:len(w.Lists)], " | ") },
	}
}

// Stream is a workload that adds jobs to a stream, and reads and acknowledges them in a consumer group. The
// server chooses the entry IDs, so the model identifies an entry by its job.
type Stream struct {
	Key string
	// delivered holds the ID and the job of each entry that clients have received.
	delivered [][2]string
}

// The model keeps a stream's state in three lists, at these indexes of [objectState.slots]. Each stream entry
// carries a unique job name. The lists hold those names, newest first.
const (
	allJobs = iota
	undeliveredJobs
	pendingJobs
)

const consumerGroup = "workers"

// CreateGroup returns the command that creates the stream and its consumer group. It must succeed before any
// other command is sent.
func (w *Stream) CreateGroup() Command {
	return Command{
		Args: []string{"XGROUP", "CREATE", w.Key, consumerGroup, "0", "MKSTREAM"}, apply: func(*objectState) string { return "OK" },
	}
}

// Random implements [Workload].
func (w *Stream) Random(rng *rand.Rand, id int) Command {
	length := Command{
		Args: []string{"XLEN", w.Key}, Access: PlainRead, apply: func(s *objectState) string { return countElements(s.slots[allJobs]) },
	}
	pending := Command{
		Args: []string{"XPENDING", w.Key, consumerGroup}, Access: PlainRead,
		apply:     func(s *objectState) string { return countElements(s.slots[pendingJobs]) },
		normalize: func(elements []string) string { return elements[0] },
	}
	return pickOne(rng, w.SmallChange(rng, id), w.SmallChange(rng, id), w.readGroup(rng), w.readGroup(rng), w.acknowledge(rng),
		length, pending, w.Audit())
}

func (w *Stream) readGroup(rng *rand.Rand) Command {
	return Command{
		Args: []string{"XREADGROUP", "GROUP", consumerGroup, pickOne(rng, "ann", "bob"), "COUNT", "1", "STREAMS", w.Key, ">"},
		apply: func(s *objectState) string {
			job := popRight(&s.slots[undeliveredJobs])
			if job != "" {
				pushLeft(&s.slots[pendingJobs], job)
			}
			return showSlots(job)
		},
		normalize: func(elements []string) string {
			if len(elements) != 4 { // a delivered entry has four elements: key, ID, field and value
				return strings.Join(elements, " ")
			}
			w.delivered = append(w.delivered, [2]string{elements[1], elements[3]})
			return elements[3]
		},
	}
}

// acknowledge returns an XACK for a recently delivered stream entry. If none has been delivered yet, it
// returns a command that reads the stream.
func (w *Stream) acknowledge(rng *rand.Rand) Command {
	if len(w.delivered) == 0 {
		return w.readGroup(rng)
	}
	entry := pickOne(rng, w.delivered[max(0, len(w.delivered)-3):]...)
	return Command{
		Args: []string{"XACK", w.Key, consumerGroup, entry[0]}, Label: "XACK " + w.Key + " " + entry[1],
		apply: func(s *objectState) string {
			pending := strings.Fields(s.slots[pendingJobs])
			found := slices.Contains(pending, entry[1])
			s.slots[pendingJobs] = strings.Join(slices.DeleteFunc(pending, func(job string) bool { return job == entry[1] }), " ")
			return integerReply(found)
		},
	}
}

// Change implements [Workload].
func (w *Stream) Change(rng *rand.Rand, id int) Command {
	return pickOne(rng, w.readGroup(rng), w.SmallChange(rng, id))
}

// SmallChange implements [Workload].
func (w *Stream) SmallChange(_ *rand.Rand, id int) Command {
	return Command{
		Args: []string{"XADD", w.Key, "*", "job", jobName(id)},
		apply: func(s *objectState) string {
			pushLeft(&s.slots[allJobs], jobName(id))
			pushLeft(&s.slots[undeliveredJobs], jobName(id))
			return "an ID"
		},
		normalize: func([]string) string { return "an ID" },
	}
}

// Audit implements [Workload].
func (w *Stream) Audit() Command {
	const source = "local jobs = {} for i, entry in ipairs(redis.call('XREVRANGE', KEYS[1], '+', '-')) do jobs[i] = entry[2][2] end " +
		"return {table.concat(jobs, ' '), redis.call('XPENDING', KEYS[1], ARGV[1])[1]}"
	return Command{
		Args: evalArgs(source, []string{w.Key}, consumerGroup), Label: "script: XREVRANGE and XPENDING " + w.Key, Access: ScriptRead,
		apply: func(s *objectState) string { return s.slots[allJobs] + " " + countElements(s.slots[pendingJobs]) },
	}
}

func pickOne[T any](rng *rand.Rand, choices ...T) T { return choices[rng.IntN(len(choices))] }
