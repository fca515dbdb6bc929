package resp

import (
	"encoding/binary"
	"errors"
	"math/rand/v2"
	"strconv"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
)

// A cursor is a number, and the cluster lists names behind a name. So where a scan goes on
// is stored under the number, as any value is: every node can then go on, whoever has
// died. The number is made of that place: who scans again finds it stored already.
const (
	cursorBucket = "redis-cursors"
	cursorLife   = time.Hour
	// cursorBits is how long a cursor is: some clients read it as a floating-point number.
	cursorBits = 53
	// leastScan and mostScan bound what a step lists, however much is asked for.
	leastScan = 100
	mostScan  = coordinator.MaxList
)

// cursor returns the number of a place where a scan goes on, 0 for the end. of is what is
// scanned.
func (c *Call) cursor(of, behind string) (uint64, error) {
	if behind == "" {
		return 0, nil
	}
	place := strconv.Itoa(len(of)) + ":" + of + behind
	n := max(1, xxhash.Sum64String(place)>>(64-cursorBits))
	if err := c.Env.EnsureBucket(c.ctx, cursorBucket); err != nil {
		return 0, err
	}
	_, err := c.data().Put(c.ctx, coordinator.Put{Key: cursorKey(n), Value: []byte(place), TTL: cursorLife, Overwrite: true})
	return n, err
}

func cursorKey(n uint64) kv.Key {
	return kv.Key{Bucket: cursorBucket, Name: string(binary.BigEndian.AppendUint64(nil, n))}
}

// behind reads the cursor that is the i-th word, and returns the place where the scan goes
// on.
func (c *Call) behind(i int, of string) (string, error) {
	n, err := strconv.ParseUint(c.word(i), 10, 64)
	if err != nil {
		return "", failf("invalid cursor")
	}
	if n == 0 {
		return "", nil
	}
	if c.InProcedure {
		return "", failf("invalid cursor: a script is shown all at once, by the cursor 0")
	}
	got, err := c.data().Look(c.ctx, coordinator.Look{Key: cursorKey(n)})
	if err != nil {
		return "", err
	}
	begin := strconv.Itoa(len(of)) + ":" + of
	if place := string(got.Own.Data); got.Own.There && len(place) > len(begin) && place[:len(begin)] == begin {
		return place[len(begin):], nil
	}
	return "", failf("invalid cursor: it is of another scan, or older than an hour: begin again with 0")
}

// scanning is what SCAN and its kin are asked.
type scanning struct {
	pattern []byte // nil: all
	count   int
	kind    string // of SCAN
}

// scanning reads options from the i-th word on.
func (c *Call) scanning(i int) (s scanning, err error) {
	s.count = leastScan
	for ; i < len(c.args); i += 2 {
		switch {
		case i+1 == len(c.args):
			return s, errSyntax
		case c.is(i, "MATCH"):
			s.pattern = c.args[i+1]
		case c.is(i, "COUNT"):
			n, err := c.integer(i + 1)
			if err != nil {
				return s, err
			}
			if n < 1 {
				return s, errSyntax
			}
			s.count = int(min(mostScan, max(leastScan, n)))
		case c.is(i, "TYPE"):
			s.kind = lower(c.args[i+1])
		default:
			return s, errSyntax
		}
	}
	return s, checkPattern(s.pattern)
}

func scan(c *Call) error {
	after, err := c.behind(1, c.Bucket())
	if err != nil {
		return err
	}
	s, err := c.scanning(2)
	if err != nil {
		return err
	}
	var names []string
	collect := func(keys []listed) (err error) {
		for _, k := range keys {
			if err == nil && (s.kind == "" || typeOf(k.holds) == s.kind) {
				names, err = append(names, k.Name), c.Reserve(len(k.Name)+nameOverhead)
			}
		}
		return err
	}
	next, err := c.scanKeys(after, s, collect)
	c.array(2)
	c.text(strconv.FormatUint(next, 10))
	c.texts(names)
	return err
}

// nameOverhead is about how many bytes a listed name takes beside its text.
const nameOverhead = 64

// scanKeys calls visit with the next page of a scan, and returns the cursor for the rest. A script gets all
// pages, because it cannot store a cursor.
func (c *Call) scanKeys(after string, s scanning, visit func([]listed) error) (next uint64, err error) {
	of := c.Bucket()
	if c.InProcedure {
		return 0, c.through(of, s.pattern, visit)
	}
	page, err := c.page(of, s.pattern, after, s.count)
	if err == nil {
		err = visit(page.Keys)
	}
	if err != nil {
		return 0, err
	}
	return c.cursor(of, page.Next)
}

// listed is a key of a page.
type listed struct{ coordinator.ListedKey }

func (k listed) holds(kind kv.ItemKind) bool {
	if kind == 0 {
		return k.Values > 0
	}
	return k.Has(kind)
}

// names is a page of keys.
type names struct {
	Keys []listed
	Next string
}

// page lists keys of a bucket that match a pattern.
func (c *Call) page(of string, pattern []byte, after string, limit int) (names, error) {
	begin := literal(pattern)
	got, err := c.data().List(c.ctx, coordinator.List{
		Options: c.Env.ListOptions, Bucket: of, Prefix: begin, After: after, Limit: limit,
	})
	page := names{Next: got.Next}
	for _, k := range got.Keys {
		if pattern == nil || match(pattern, []byte(k.Name)) {
			page.Keys = append(page.Keys, listed{k})
		}
	}
	return page, err
}

// through calls visit with all pages of keys of a bucket.
func (c *Call) through(of string, pattern []byte, visit func([]listed) error) error {
	for after := ""; ; {
		page, err := c.page(of, pattern, after, mostScan)
		if err == nil {
			err = visit(page.Keys)
		}
		if after = page.Next; err != nil || after == "" {
			return err
		}
	}
}

// canScanAtHome reports whether the home of a bucket can run a command on all of its keys atomically.
func (c *Call) canScanAtHome(of string) bool {
	return !c.InProcedure && kv.IsOneGroup(of) && !c.hasOldMember()
}

// fitsOnePage reports whether so few keys can match a pattern that listing them at the home holds up no other client for long.
func (c *Call) fitsOnePage(of string, pattern []byte) (bool, error) {
	page, err := c.page(of, pattern, "", mostScan)
	return page.Next == "", err
}

// groupKey returns the key that stands for a bucket that is one group.
func groupKey(of string) kv.Key { return kv.Key{Bucket: of}.Log() }

// listAtHome has the home run a command that lists keys, if it can. A listing from the replicas could show a key that
// is renamed meanwhile twice, or not at all. If done is false, the caller lists the keys itself.
func (c *Call) listAtHome(pattern []byte) (done bool, err error) {
	of := c.Bucket()
	if !c.canScanAtHome(of) {
		return false, nil
	}
	if fits, err := c.fitsOnePage(of, pattern); !fits || err != nil {
		return err != nil, err
	}
	err = c.atOwner(groupKey(of))
	return !hasCode(err, kv.CodeDiskFull), err // reads must go on when the home cannot take over
}

func countKeys(c *Call) error {
	if done, err := c.listAtHome(nil); done {
		return err
	}
	n := 0
	err := c.through(c.Bucket(), nil, func(keys []listed) error {
		n += len(keys)
		return nil
	})
	c.int(int64(n))
	return err
}

func listKeys(c *Call) error {
	if err := checkPattern(c.args[1]); err != nil {
		return err
	}
	if done, err := c.listAtHome(c.args[1]); done {
		return err
	}
	var names []string
	err := c.through(c.Bucket(), c.args[1], func(keys []listed) error {
		for _, k := range keys {
			if err := c.Reserve(len(k.Name) + nameOverhead); err != nil {
				return err
			}
			names = append(names, k.Name)
		}
		return nil
	})
	c.texts(names)
	return err
}

// randomKey looks behind a random name, so that it needs not read all.
func randomKey(c *Call) error {
	after := strconv.FormatUint(rand.Uint64(), 36)
	for _, from := range []string{after, ""} {
		for more := true; more; more = from != "" { // a page may be empty and not be the last
			page, err := c.page(c.Bucket(), nil, from, mostScan)
			if err != nil {
				return err
			}
			if n := len(page.Keys); n > 0 {
				c.text(page.Keys[rand.IntN(n)].Name)
				return nil
			}
			from = page.Next
		}
	}
	c.null()
	return nil
}

// emptyBucket deletes all keys of a bucket. In a bucket that is one group it does so atomically, unless that is too much
// for one step. It then deletes them one by one, and ends with a step for the keys that were renamed or moved meanwhile.
func (c *Call) emptyBucket(of string) error {
	if !c.canScanAtHome(of) {
		return c.removeKeys(of)
	}
	fits, err := c.fitsOnePage(of, nil)
	if err != nil {
		return err
	}
	if fits {
		if refused, err := c.flushAtHome(of); !refused {
			return err
		}
	}
	if err := c.removeKeys(of); err != nil {
		return err
	}
	if refused, err := c.flushAtHome(of); !refused {
		return err
	}
	return nil // every key that was listed is gone
}

// flushAtHome deletes all keys of a group atomically. If refused is true, nothing was deleted, because the change is too
// large or the disk is full.
func (c *Call) flushAtHome(of string) (refused bool, err error) {
	reply, err := c.runAtOwner(groupKey(of), []byte("flushdb"))
	if e, ok := errors.AsType[*kv.Error](err); ok && e.Outcome == kv.Unknown {
		return false, err // an earlier attempt may still run, and would delete keys that are written after a reply of OK
	}
	return len(reply) > 0 && reply[0] == '-' || isTooMuch(err) || hasCode(err, kv.CodeDiskFull), err
}

// removeKeys deletes all keys of a bucket.
func (c *Call) removeKeys(of string) error {
	return c.through(of, nil, func(keys []listed) error {
		return c.each(len(keys), func(one *Call, i int) error {
			_, err := one.remove(kv.Key{Bucket: of, Name: keys[i].Name})
			return err
		})
	})
}
