package datatypes

import (
	"encoding/binary"
	"errors"
	"math/rand/v2"
	"strconv"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/resp/command"
	"github.com/starling-kv/starling/node/resp/proto"
)

// A cursor is a number, and the cluster lists names behind a name. So where a scan goes on
// is stored under the number, as any value is: every node can then go on, whoever has
// died. The number is made of that place: who scans again finds it stored already.
const (
	cursorBucket = "redis-cursors"
	cursorTTL    = time.Hour
	// cursorBits is how long a cursor is: some clients read it as a floating-point number.
	cursorBits = 53
	// minScanCount and MaxScanCount bound what a step lists, however much is asked for.
	minScanCount = 100
	MaxScanCount = coordinator.MaxList
)

// saveCursor returns the number of a place where a scan goes on, 0 for the end. of is what is
// scanned.
func saveCursor(c *command.Call, of, behind string) (uint64, error) {
	if behind == "" {
		return 0, nil
	}
	place := strconv.Itoa(len(of)) + ":" + of + behind
	n := max(1, xxhash.Sum64String(place)>>(64-cursorBits))
	if err := c.Env.EnsureBucket(c.Ctx, cursorBucket); err != nil {
		return 0, err
	}
	_, err := c.Store().Put(c.Ctx, coordinator.Put{Key: cursorKey(n), Value: []byte(place), TTL: cursorTTL, Overwrite: true})
	return n, err
}

func cursorKey(n uint64) kv.Key {
	return kv.Key{Bucket: cursorBucket, Name: string(binary.BigEndian.AppendUint64(nil, n))}
}

// loadCursor reads the cursor that is the i-th word, and returns the place where the scan goes
// on.
func loadCursor(c *command.Call, i int, of string) (string, error) {
	n, err := strconv.ParseUint(c.Text(i), 10, 64)
	if err != nil {
		return "", proto.Errorf("invalid cursor")
	}
	if n == 0 {
		return "", nil
	}
	if c.InProcedure {
		return "", proto.Errorf("invalid cursor: a script is shown all at once, by the cursor 0")
	}
	got, err := c.Store().Look(c.Ctx, coordinator.Look{Key: cursorKey(n)})
	if err != nil {
		return "", err
	}
	begin := strconv.Itoa(len(of)) + ":" + of
	if place := string(got.Own.Data); got.Own.There && len(place) > len(begin) && place[:len(begin)] == begin {
		return place[len(begin):], nil
	}
	return "", proto.Errorf("invalid cursor: it is of another scan, or older than an hour: begin again with 0")
}

// scanOptions is what SCAN and its kin are asked.
type scanOptions struct {
	pattern  []byte // nil: all
	count    int
	typeName string // of SCAN
}

// parseScanOptions reads options from the i-th word on.
func parseScanOptions(c *command.Call, i int) (s scanOptions, err error) {
	s.count = minScanCount
	for ; i < len(c.Args); i += 2 {
		switch {
		case i+1 == len(c.Args):
			return s, proto.ErrSyntax
		case c.IsOption(i, "MATCH"):
			s.pattern = c.Args[i+1]
		case c.IsOption(i, "COUNT"):
			n, err := c.Int(i + 1)
			if err != nil {
				return s, err
			}
			if n < 1 {
				return s, proto.ErrSyntax
			}
			s.count = int(min(MaxScanCount, max(minScanCount, n)))
		case c.IsOption(i, "TYPE"):
			s.typeName = command.Lower(c.Args[i+1])
		default:
			return s, proto.ErrSyntax
		}
	}
	return s, proto.CheckPattern(s.pattern)
}

func handleScan(c *command.Call) error {
	after, err := loadCursor(c, 1, c.Bucket())
	if err != nil {
		return err
	}
	s, err := parseScanOptions(c, 2)
	if err != nil {
		return err
	}
	var names []string
	collect := func(keys []ListedKey) (err error) {
		for _, k := range keys {
			if err == nil && (s.typeName == "" || typeName(k.hasType) == s.typeName) {
				names, err = append(names, k.Name), c.Reserve(len(k.Name)+nameOverhead)
			}
		}
		return err
	}
	next, err := scanKeys(c, after, s, collect)
	c.WriteArray(2)
	c.WriteText(strconv.FormatUint(next, 10))
	c.WriteTexts(names)
	return err
}

// nameOverhead is about how many bytes a listed name takes beside its text.
const nameOverhead = 64

// scanKeys calls visit with the next page of a scan, and returns the cursor for the rest. A script gets all
// pages, because it cannot store a cursor.
func scanKeys(c *command.Call, after string, s scanOptions, visit func([]ListedKey) error) (next uint64, err error) {
	of := c.Bucket()
	if c.InProcedure {
		return 0, forEachKeyPage(c, of, s.pattern, visit)
	}
	page, err := ListKeys(c, of, s.pattern, after, s.count)
	if err == nil {
		err = visit(page.Keys)
	}
	if err != nil {
		return 0, err
	}
	return saveCursor(c, of, page.Next)
}

// ListedKey is a key of a page.
type ListedKey struct{ coordinator.ListedKey }

func (k ListedKey) hasType(kind kv.ItemKind) bool {
	if kind == 0 {
		return k.Values > 0
	}
	return k.Has(kind)
}

// KeyPage is a page of keys.
type KeyPage struct {
	Keys []ListedKey
	Next string
}

// ListKeys lists keys of a bucket that match a pattern.
func ListKeys(c *command.Call, of string, pattern []byte, after string, limit int) (KeyPage, error) {
	begin := proto.LiteralPrefix(pattern)
	got, err := c.Store().List(c.Ctx, coordinator.List{
		Options: c.Env.ListOptions, Bucket: of, Prefix: begin, After: after, Limit: limit,
	})
	page := KeyPage{Next: got.Next}
	for _, k := range got.Keys {
		if pattern == nil || proto.Match(pattern, []byte(k.Name)) {
			page.Keys = append(page.Keys, ListedKey{k})
		}
	}
	return page, err
}

// forEachKeyPage calls visit with all pages of keys of a bucket.
func forEachKeyPage(c *command.Call, of string, pattern []byte, visit func([]ListedKey) error) error {
	for after := ""; ; {
		page, err := ListKeys(c, of, pattern, after, MaxScanCount)
		if err == nil {
			err = visit(page.Keys)
		}
		if after = page.Next; err != nil || after == "" {
			return err
		}
	}
}

// canScanAtHome reports whether the home of a bucket can run a command on all of its keys atomically.
func canScanAtHome(c *command.Call, of string) bool {
	return !c.InProcedure && kv.IsOneGroup(of) && !c.HasOldMember()
}

// fitsOnePage reports whether so few keys can match a pattern that listing them at the home holds up no other client for long.
func fitsOnePage(c *command.Call, of string, pattern []byte) (bool, error) {
	page, err := ListKeys(c, of, pattern, "", MaxScanCount)
	return page.Next == "", err
}

// groupKey returns the key that stands for a bucket that is one group.
func groupKey(of string) kv.Key { return kv.Key{Bucket: of}.Log() }

// listAtHome has the home run a command that lists keys, if it can. A listing from the replicas could show a key that
// is renamed meanwhile twice, or not at all. If done is false, the caller lists the keys itself.
func listAtHome(c *command.Call, pattern []byte) (done bool, err error) {
	of := c.Bucket()
	if !canScanAtHome(c, of) {
		return false, nil
	}
	if fits, err := fitsOnePage(c, of, pattern); !fits || err != nil {
		return err != nil, err
	}
	err = c.ForwardToHome(groupKey(of))
	return !proto.HasCode(err, kv.CodeDiskFull), err // reads must go on when the home cannot take over
}

func handleDBSize(c *command.Call) error {
	if done, err := listAtHome(c, nil); done {
		return err
	}
	n := 0
	err := forEachKeyPage(c, c.Bucket(), nil, func(keys []ListedKey) error {
		n += len(keys)
		return nil
	})
	c.WriteInt(int64(n))
	return err
}

func handleKeys(c *command.Call) error {
	if err := proto.CheckPattern(c.Args[1]); err != nil {
		return err
	}
	if done, err := listAtHome(c, c.Args[1]); done {
		return err
	}
	var names []string
	err := forEachKeyPage(c, c.Bucket(), c.Args[1], func(keys []ListedKey) error {
		for _, k := range keys {
			if err := c.Reserve(len(k.Name) + nameOverhead); err != nil {
				return err
			}
			names = append(names, k.Name)
		}
		return nil
	})
	c.WriteTexts(names)
	return err
}

// handleRandomKey looks behind a random name, so that it needs not read all.
func handleRandomKey(c *command.Call) error {
	after := strconv.FormatUint(rand.Uint64(), 36)
	for _, from := range []string{after, ""} {
		for more := true; more; more = from != "" { // a page may be empty and not be the last
			page, err := ListKeys(c, c.Bucket(), nil, from, MaxScanCount)
			if err != nil {
				return err
			}
			if n := len(page.Keys); n > 0 {
				c.WriteText(page.Keys[rand.IntN(n)].Name)
				return nil
			}
			from = page.Next
		}
	}
	c.WriteNull()
	return nil
}

// EmptyBucket deletes all keys of a bucket. In a bucket that is one group it does so atomically, unless that is too much
// for one step. It then deletes them one by one, and ends with a step for the keys that were renamed or moved meanwhile.
func EmptyBucket(c *command.Call, of string) error {
	if !canScanAtHome(c, of) {
		return DeleteAllKeys(c, of)
	}
	fits, err := fitsOnePage(c, of, nil)
	if err != nil {
		return err
	}
	if fits {
		if refused, err := flushAtHome(c, of); !refused {
			return err
		}
	}
	if err := DeleteAllKeys(c, of); err != nil {
		return err
	}
	if refused, err := flushAtHome(c, of); !refused {
		return err
	}
	return nil // every key that was listed is gone
}

// flushAtHome deletes all keys of a group atomically. If refused is true, nothing was deleted, because the change is too
// large or the disk is full.
func flushAtHome(c *command.Call, of string) (refused bool, err error) {
	reply, err := c.RunAtHome(groupKey(of), []byte("flushdb"))
	if e, ok := errors.AsType[*kv.Error](err); ok && e.Outcome == kv.Unknown {
		return false, err // an earlier attempt may still run, and would delete keys that are written after a reply of OK
	}
	return len(reply) > 0 && reply[0] == '-' || command.IsTooLarge(err) || proto.HasCode(err, kv.CodeDiskFull), err
}

// DeleteAllKeys deletes all keys of a bucket.
func DeleteAllKeys(c *command.Call, of string) error {
	return forEachKeyPage(c, of, nil, func(keys []ListedKey) error {
		return c.Parallel(len(keys), func(one *command.Call, i int) error {
			_, err := one.DeleteKey(kv.Key{Bucket: of, Name: keys[i].Name})
			return err
		})
	})
}
