package sim

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"time"
)

// objectWorkload generates the commands for one object. The argument id is unique in a run, so that
// a reply shows which write it comes from.
type objectWorkload interface {
	// random returns any of the workload's commands.
	random(rng *rand.Rand, id int) redisCommand
	// change returns a write whose effect depends on the state. It changes several records, if the object has several.
	change(rng *rand.Rand, id int) redisCommand
	// smallChange returns a write that changes as few records as possible, without a script.
	smallChange(rng *rand.Rand, id int) redisCommand
	// audit returns a script that reads the whole object.
	audit() redisCommand
}

func evalArgs(source string, keys []string, args ...string) []string {
	return slices.Concat([]string{"EVAL", source, strconv.Itoa(len(keys))}, keys, args)
}

// showSlots returns the reply to a read of slots.
func showSlots(slots ...string) string {
	shown := make([]string, len(slots))
	for i, slot := range slots {
		shown[i] = cmp.Or(slot, redisNil)
	}
	return strings.Join(shown, " ")
}

// addToSlot increments a slot and returns its new value.
func addToSlot(slot *string, amount int) string {
	old, _ := strconv.Atoi(*slot) // a missing slot counts as 0
	*slot = strconv.Itoa(old + amount)
	return *slot
}

func integerReply(yes bool) string { return strconv.FormatUint(one(yes), 10) }

// uniqueValue leaves room for increments between the values of two commands.
func uniqueValue(id int) string { return strconv.Itoa(id * 100_000) }

func getCommand(key string, slot int) redisCommand {
	return redisCommand{args: []string{"GET", key}, access: plainRead, apply: func(s *objectState) string { return showSlots(s.slots[slot]) }}
}

func incrementCommand(key string, slot, amount int) redisCommand {
	args := []string{"INCRBY", key, strconv.Itoa(amount)}
	if amount == 1 {
		args = []string{"INCR", key}
	}
	return redisCommand{args: args, apply: func(s *objectState) string { return addToSlot(&s.slots[slot], amount) }}
}

func deleteCommand(key string, slot int) redisCommand {
	return redisCommand{args: []string{"DEL", key}, apply: func(s *objectState) string {
		existed := s.slots[slot] != ""
		s.slots[slot], s.ttl = "", 0
		return integerReply(existed)
	}}
}

// setCommand returns a SET. Only the first slot may have a TTL.
func setCommand(key string, slot, id int, ifAbsent bool, ttl time.Duration) redisCommand {
	c := redisCommand{args: []string{"SET", key, uniqueValue(id)}, ttl: ttl}
	if ifAbsent {
		c.args = append(c.args, "NX")
	}
	if ttl > 0 {
		c.args, c.ttlID = append(c.args, "PX", strconv.FormatInt(ttl.Milliseconds(), 10)), id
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

func auditKeysCommand(keys ...string) redisCommand {
	return redisCommand{
		args: evalArgs("return redis.call('MGET', unpack(KEYS))", keys), label: "script: MGET " + strings.Join(keys, " "), access: scriptRead,
		apply: func(s *objectState) string { return showSlots(s.slots[:len(keys)]...) },
	}
}

// counterWorkload only increments and reads a key. Increments commute, so none may be lost even while the bucket has no homes.
type counterWorkload struct{ key string }

func (w counterWorkload) random(rng *rand.Rand, id int) redisCommand {
	return pickOne(rng, w.change(rng, id), w.change(rng, id), getCommand(w.key, 0), w.audit())
}

func (w counterWorkload) change(*rand.Rand, int) redisCommand { return incrementCommand(w.key, 0, 1) }

func (w counterWorkload) smallChange(rng *rand.Rand, id int) redisCommand { return w.change(rng, id) }

func (w counterWorkload) audit() redisCommand { return auditKeysCommand(w.key) }

// registerWorkload uses one key as a register, a lock and a counter, with and without a TTL.
type registerWorkload struct{ counterWorkload }

func (w registerWorkload) random(rng *rand.Rand, id int) redisCommand {
	ttl := pickOne(rng, 0, 0, shortestTTL+time.Duration(rng.IntN(500))*time.Millisecond)
	return pickOne(rng, setCommand(w.key, 0, id, false, ttl), setCommand(w.key, 0, id, true, ttl), deleteCommand(w.key, 0),
		incrementCommand(w.key, 0, 1), w.change(rng, id), getCommand(w.key, 0), getCommand(w.key, 0), w.audit())
}

func (w registerWorkload) change(*rand.Rand, int) redisCommand {
	c := incrementCommand(w.key, 0, 1)
	c.args, c.label = evalArgs("return redis.call('INCR', KEYS[1])", []string{w.key}), "script: INCR "+w.key
	return c
}

// pickTwoSlots returns two different slots.
func pickTwoSlots(rng *rand.Rand) (from, to int) {
	order := rng.Perm(len(objectState{}.slots))
	return order[0], order[1]
}

func applyTransfer(from, to, amount int) func(*objectState) string {
	return func(s *objectState) string {
		return showSlots(addToSlot(&s.slots[from], -amount), addToSlot(&s.slots[to], amount))
	}
}

// groupBankWorkload has accounts in three keys of a group. Scripts transfer and audit, and plain commands use single accounts.
type groupBankWorkload struct{ keys [3]string }

func (w groupBankWorkload) random(rng *rand.Rand, id int) redisCommand {
	i := rng.IntN(len(w.keys))
	overwrite := pickOne(rng, setCommand(w.keys[i], i, id, rng.IntN(2) == 0, 0), deleteCommand(w.keys[i], i))
	return pickOne(rng, w.change(rng, id), w.change(rng, id), w.smallChange(rng, id), overwrite,
		getCommand(w.keys[i], i), getCommand(w.keys[i], i), w.audit())
}

func (w groupBankWorkload) change(rng *rand.Rand, id int) redisCommand {
	const source = "return {redis.call('DECRBY', KEYS[1], ARGV[1]), redis.call('INCRBY', KEYS[2], ARGV[1])}"
	from, to := pickTwoSlots(rng)
	return redisCommand{
		args:  evalArgs(source, []string{w.keys[from], w.keys[to]}, strconv.Itoa(id)),
		label: fmt.Sprintf("script: move %d from %s to %s", id, w.keys[from], w.keys[to]), apply: applyTransfer(from, to, id),
	}
}

func (w groupBankWorkload) smallChange(rng *rand.Rand, id int) redisCommand {
	i := rng.IntN(len(w.keys))
	return incrementCommand(w.keys[i], i, id)
}

func (w groupBankWorkload) audit() redisCommand { return auditKeysCommand(w.keys[:]...) }

// hashBankWorkload has accounts in three fields of a hash.
type hashBankWorkload struct{ key string }

func accountField(slot int) string { return string(rune('a' + slot)) }

func showAllSlots(s *objectState) string { return showSlots(s.slots[:]...) }

func (w hashBankWorkload) random(rng *rand.Rand, id int) redisCommand {
	i := rng.IntN(len(objectState{}.slots))
	get, remove := getCommand(w.key, i), deleteCommand(w.key, i)
	get.args, remove.args = []string{"HGET", w.key, accountField(i)}, []string{"HDEL", w.key, accountField(i)}
	getMany := redisCommand{args: []string{"HMGET", w.key, "a", "b", "c"}, access: plainRead, apply: showAllSlots}
	getAll := redisCommand{args: []string{"HGETALL", w.key}, access: plainRead, apply: showAllSlots, normalize: orderAccounts}
	return pickOne(rng, w.change(rng, id), w.change(rng, id), w.change(rng, id), w.smallChange(rng, id),
		remove, get, getMany, getAll, w.audit())
}

// orderAccounts converts the reply to HGETALL into the reply to an HMGET of all accounts.
func orderAccounts(elements []string) string {
	var s objectState
	for pair := range slices.Chunk(elements, 2) {
		s.slots[pair[0][0]-'a'] = pair[1]
	}
	return showAllSlots(&s)
}

func (w hashBankWorkload) change(rng *rand.Rand, id int) redisCommand {
	const source = "return {redis.call('HINCRBY', KEYS[1], ARGV[1], '-' .. ARGV[3]), redis.call('HINCRBY', KEYS[1], ARGV[2], ARGV[3])}"
	from, to := pickTwoSlots(rng)
	return redisCommand{
		args:  evalArgs(source, []string{w.key}, accountField(from), accountField(to), strconv.Itoa(id)),
		label: fmt.Sprintf("script: move %d from %s to %s in %s", id, accountField(from), accountField(to), w.key),
		apply: applyTransfer(from, to, id),
	}
}

func (w hashBankWorkload) smallChange(rng *rand.Rand, id int) redisCommand {
	i := rng.IntN(len(objectState{}.slots))
	return redisCommand{args: []string{"HSET", w.key, accountField(i), uniqueValue(id)}, apply: func(s *objectState) string {
		added := s.slots[i] == ""
		s.slots[i] = uniqueValue(id)
		return integerReply(added)
	}}
}

func (w hashBankWorkload) audit() redisCommand {
	return redisCommand{
		args:  evalArgs("return redis.call('HMGET', KEYS[1], 'a', 'b', 'c')", []string{w.key}),
		label: "script: HMGET " + w.key + " a b c", access: scriptRead, apply: showAllSlots,
	}
}

// queueWorkload pushes jobs to the first list, moves them to the last, and pops them from any. With a single list,
// which needs no group, a move rotates it. A slot holds the elements of a list, separated by spaces.
type queueWorkload struct{ lists []string }

// pushLeft returns the new length of the list.
func pushLeft(list *string, element string) string {
	*list = strings.TrimSpace(element + " " + *list)
	return countElements(*list)
}

// popRight returns an empty string if the list is empty.
func popRight(list *string) string {
	cut := strings.LastIndexByte(*list, ' ')
	element := (*list)[cut+1:]
	*list = (*list)[:max(cut, 0)]
	return element
}

func countElements(list string) string { return strconv.Itoa(len(strings.Fields(list))) }

func jobName(id int) string { return "job" + strconv.Itoa(id) }

func (w queueWorkload) random(rng *rand.Rand, id int) redisCommand {
	i := rng.IntN(len(w.lists))
	pop := redisCommand{args: []string{"RPOP", w.lists[i]}, apply: func(s *objectState) string { return showSlots(popRight(&s.slots[i])) }}
	length := redisCommand{
		args: []string{"LLEN", w.lists[i]}, access: plainRead, apply: func(s *objectState) string { return countElements(s.slots[i]) },
	}
	list := redisCommand{
		args: []string{"LRANGE", w.lists[i], "0", "-1"}, access: plainRead, apply: func(s *objectState) string { return s.slots[i] },
	}
	return pickOne(rng, w.smallChange(rng, id), w.smallChange(rng, id), w.move(), w.move(), pop, pop, length, list, w.audit())
}

func (w queueWorkload) move() redisCommand {
	last := len(w.lists) - 1
	return redisCommand{args: []string{"LMOVE", w.lists[0], w.lists[last], "RIGHT", "LEFT"}, apply: func(s *objectState) string {
		job := popRight(&s.slots[0])
		if job != "" {
			pushLeft(&s.slots[last], job)
		}
		return showSlots(job)
	}}
}

func (w queueWorkload) change(rng *rand.Rand, id int) redisCommand {
	return pickOne(rng, w.move(), w.smallChange(rng, id))
}

func (w queueWorkload) smallChange(_ *rand.Rand, id int) redisCommand {
	return redisCommand{
		args: []string{"LPUSH", w.lists[0], jobName(id)}, apply: func(s *objectState) string { return pushLeft(&s.slots[0], jobName(id)) },
	}
}

func (w queueWorkload) audit() redisCommand {
	const source = "local all = {} for i, key in ipairs(KEYS) do all[i] = table.concat(redis.call('LRANGE', key, 0, -1), ' ') end " +
		"return table.concat(all, ' | ')"
	return redisCommand{
		args: evalArgs(source, w.lists), label: "script: LRANGE " + strings.Join(w.lists, " | "), access: scriptRead,
		apply: func(s *objectState) string { return strings.Join(s.slots[:len(w.lists)], " | ") },
	}
}

// streamWorkload adds jobs to a stream, and reads and acknowledges them in a consumer group. The server chooses the
// entry IDs, so the model identifies an entry by its job.
type streamWorkload struct {
	key string
	// delivered has the entries that clients have received, each as its ID and its job.
	delivered [][2]string
}

// The slots of a stream are lists of jobs, with the newest first.
const (
	allJobs = iota
	undeliveredJobs
	pendingJobs
)

const consumerGroup = "workers"

func (w *streamWorkload) createGroup() redisCommand {
	return redisCommand{
		args: []string{"XGROUP", "CREATE", w.key, consumerGroup, "0", "MKSTREAM"}, apply: func(*objectState) string { return "OK" },
	}
}

func (w *streamWorkload) random(rng *rand.Rand, id int) redisCommand {
	length := redisCommand{
		args: []string{"XLEN", w.key}, access: plainRead, apply: func(s *objectState) string { return countElements(s.slots[allJobs]) },
	}
	pending := redisCommand{
		args: []string{"XPENDING", w.key, consumerGroup}, access: plainRead,
		apply:     func(s *objectState) string { return countElements(s.slots[pendingJobs]) },
		normalize: func(elements []string) string { return elements[0] },
	}
	return pickOne(rng, w.smallChange(rng, id), w.smallChange(rng, id), w.readGroup(rng), w.readGroup(rng), w.acknowledge(rng),
		length, pending, w.audit())
}

func (w *streamWorkload) readGroup(rng *rand.Rand) redisCommand {
	return redisCommand{
		args: []string{"XREADGROUP", "GROUP", consumerGroup, pickOne(rng, "ann", "bob"), "COUNT", "1", "STREAMS", w.key, ">"},
		apply: func(s *objectState) string {
			job := popRight(&s.slots[undeliveredJobs])
			if job != "" {
				pushLeft(&s.slots[pendingJobs], job)
			}
			return showSlots(job)
		},
		normalize: func(elements []string) string {
			if len(elements) != 4 { // key, ID, field and value
				return strings.Join(elements, " ")
			}
			w.delivered = append(w.delivered, [2]string{elements[1], elements[3]})
			return elements[3]
		},
	}
}

// acknowledge returns an XACK of a recent delivery, or a read if there has been none.
func (w *streamWorkload) acknowledge(rng *rand.Rand) redisCommand {
	if len(w.delivered) == 0 {
		return w.readGroup(rng)
	}
	entry := pickOne(rng, w.delivered[max(0, len(w.delivered)-3):]...)
	return redisCommand{
		args: []string{"XACK", w.key, consumerGroup, entry[0]}, label: "XACK " + w.key + " " + entry[1],
		apply: func(s *objectState) string {
			pending := strings.Fields(s.slots[pendingJobs])
			found := slices.Contains(pending, entry[1])
			s.slots[pendingJobs] = strings.Join(slices.DeleteFunc(pending, func(job string) bool { return job == entry[1] }), " ")
			return integerReply(found)
		},
	}
}

func (w *streamWorkload) change(rng *rand.Rand, id int) redisCommand {
	return pickOne(rng, w.readGroup(rng), w.smallChange(rng, id))
}

func (w *streamWorkload) smallChange(_ *rand.Rand, id int) redisCommand {
	return redisCommand{
		args: []string{"XADD", w.key, "*", "job", jobName(id)},
		apply: func(s *objectState) string {
			pushLeft(&s.slots[allJobs], jobName(id))
			pushLeft(&s.slots[undeliveredJobs], jobName(id))
			return "an ID"
		},
		normalize: func([]string) string { return "an ID" },
	}
}

func (w *streamWorkload) audit() redisCommand {
	const source = "local jobs = {} for i, entry in ipairs(redis.call('XREVRANGE', KEYS[1], '+', '-')) do jobs[i] = entry[2][2] end " +
		"return {table.concat(jobs, ' '), redis.call('XPENDING', KEYS[1], ARGV[1])[1]}"
	return redisCommand{
		args: evalArgs(source, []string{w.key}, consumerGroup), label: "script: XREVRANGE and XPENDING " + w.key, access: scriptRead,
		apply: func(s *objectState) string { return s.slots[allJobs] + " " + countElements(s.slots[pendingJobs]) },
	}
}

func pickOne[T any](rng *rand.Rand, choices ...T) T { return choices[rng.IntN(len(choices))] }
