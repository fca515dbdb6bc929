package cli

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/dev/trials"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node"
	"github.com/starling-kv/starling/node/api/schema"
)

// linkedFeatures follows the table "Features of a linked bucket" in docs/reference/recovery.md. Each row has its own bucket, $B, and
// directory, $D.
//
// A line names the cluster, and then a command, an HTTP request, or one of the actions of [featureRow.perform]. It must succeed,
// unless it ends in an expectation:
//
//	=> TEXT   the output contains the text
//	!> TEXT   the output lacks the text
//	~> TEXT   the output eventually contains the text
//	!! TEXT   the request is refused with linked_bucket, and the error contains the text
var linkedFeatures = []struct{ name, script string }{
	{"siblings, large values, plain batches", `
		west join
		east PUT /kv/$B/k a
		west PUT /kv/$B/k b
		east PUT /kv/$B/large $LARGE
		west POST /batch {"requests":[{"put":"$B/batched","value":"milk"}]} => "status":204
		both GET /kv/$B/k ~> status 300
		west GET /kv/$B/large ~> $LARGE
		east GET /kv/$B/batched ~> milk
		west put $B/k merged
		east GET /kv/$B/k ~> status 200`},
	{"last write wins", `
		both bucket set $B --policy=lww
		west join
		east PUT /kv/$B/k first
		west GET /kv/$B/k ~> first
		west PUT /kv/$B/k second
		east GET /kv/$B/k ~> second
		east DELETE /kv/$B/k
		west GET /kv/$B/k ~> status 404`},
	{"delete by prefix", `
		west join
		both PUT /kv/$B/user-1 $C
		east GET /kv/$B/user-1 ~> status 300
		east DELETE /kv/$B?prefix=user- => "deleted":1
		west GET /kv/$B ~> "keys":[]`},
	{"delete by prefix with collections", `
		west join --types
		west POST /set/$B/user-1 {"add":["a"]}
		east GET /set/$B/user-1 ~> ["a"]
		east DELETE /kv/$B?prefix=user- => "deleted":1
		west GET /kv/$B ~> "keys":[]`},
	{"value TTLs", `
		both bucket set $B --policy=lww
		west join
		east bucket set $B --ttl=1s
		east PUT /kv/$B/set old
		east PUT /kv/$B/put old
		east PUT /kv/$B/renewed?ttl=1h old
		west GET /kv/$B/renewed ~> Expires
		west PUT /kv/$B/renewed?ttl=2h new
		east GET /kv/$B/put ~> status 404
		east bucket set $B --ttl=1h
		east PUT /kv/$B/put new
		east POST /counter/$B/set {"set":7}
		east converge
		east POST /counter/$B/c {"add":1} !! --types
		west POST /set/$B/s {"add":["a"]} !! --types
		west POST /hash/$B/h {"set":{"f":"v"}} !! --types
		west POST /zset/$B/z {"set":{"m":1}} !! --types
		west delete $B/renewed
		east GET /kv/$B/renewed ~> status 404`},
	{"values that expired before the link", `
		both bucket set $B --policy=lww
		east PUT /kv/$B/k old
		east POST /expire/$B/k {"ttl":"1s"}
		east GET /kv/$B/k ~> status 404
		east PUT /kv/$B/k?ttl=1h&w=all new
		east copies => 3 with a cut
		west join
		west GET /kv/$B/k ~> new
		west PUT /kv/$B/k?ttl=1h renewed
		east GET /kv/$B/k ~> renewed
		both bucket set $B --reap-after=1s
		west DELETE /kv/$B/k
		both copies ~> 0 copies`},
	{"sets, hashes, sorted sets", `
		west join --types
		both POST /set/$B/k {"add":["$C"]}
		both POST /hash/$B/k {"set":{"$C":"v"}}
		both POST /zset/$B/k {"add":{"m":21}}
		both GET /set/$B/k ~> ["east","west"]
		both GET /hash/$B/k ~> {"east":"v","west":"v"}
		both GET /zset/$B/k ~> "score":42
		west DELETE /kv/$B/k?items=true
		east GET /kv/$B ~> "keys":[]
		both PUT /kv/$B/v?ttl=1h v !! without --types
		east POST /batch {"requests":[{"put":"$B/v","value":"v","ttl":"1h"}]} => "code":"linked_bucket"
		east PUT /buckets/$B {"ttl":"1h"} !! without --types`},
	{"counters", `
		west join --types
		both counter add $B/c 21
		both GET /counter/$B/c ~> "value":42
		east DELETE /counter/$B/c
		west counter add $B/c 1
		both GET /counter/$B/c ~> "value":1}`},
	{"expire, locks, homes, atomic batches", `
		west join
		east PUT /kv/$B/k v
		east POST /expire/$B/k {"ttl":"1h"} !! PUT a value
		west POST /expire/$B/missing {"ttl":"never"} !! PUT a value
		both PUT /kv/$B/lock?exclusive=true&ttl=1m me !! keep locks
		both PUT /kv/$B/name|If-None-Match:* me !! keep locks
		both PUT /buckets/$B {"home":true} !! standby
		both POST /batch {"atomic":true,"requests":[{"put":"$B/k","value":"v","overwrite":true}]} !! standby
		both POST /batch {"atomic":true,"requests":[{"get":"$B/k"}]} !! standby`},
	{"contexts, conditions, write IDs, sessions, cursors", `
		west join --types
		east PUT /kv/$B/k v
		west GET /kv/$B/k ~> status 200
		west PUT /kv/$B/k?exclusive=false|If-None-Match:* v => status 412
		west PUT /kv/$B/k|X-Starling-Context:$CONTEXT w
		east PUT /kv/$B/k|X-Starling-Context:$CONTEXT x => bad_context
		east PUT /kv/$B/s|X-Starling-Session:new v
		east GET /kv/$B/s|X-Starling-Session:$SESSION
		west GET /kv/$B/s|X-Starling-Session:$SESSION => bad_session
		east GET /watch/$B?wait=1s
		west GET /watch/$B?wait=1s&since=$CURSOR => bad_context
		east POST /counter/$B/c|X-Starling-Write-Id:$ID {"add":1}
		east POST /counter/$B/c|X-Starling-Write-Id:$ID {"add":1} => "value":1}
		east converge
		west POST /counter/$B/c|X-Starling-Write-Id:$ID {"add":1} => "value":2}`},
	{"change feed, listings, export", `
		west join
		west GET /watch/$B?wait=1s&from=now
		east PUT /kv/$B/k milk
		west GET /watch/$B?wait=1s&since=$CURSOR ~> milk
		west GET /kv/$B ~> "k"
		west export $B => milk
		east delete $B/k
		west GET /watch/$B?wait=1s&since=$CURSOR ~> "deleted":true`},
	{"weak quorums", `
		west join
		both PUT /kv/$B/one-$C?w=1 v
		both PUT /kv/$B/sloppy-$C?sloppy=true v
		both PUT /kv/$B/local-$C?w=local_quorum v
		east converge`},
	{"a write's own n", `
		west join --types
		both PUT /kv/$B/k?n=1 v !! omit n
		west POST /counter/$B/k?n=4 {"add":1} !! omit n
		east DELETE /kv/$B/k?n=2&overwrite=true !! omit n
		east PUT /kv/$B/k?n=3 v`},
	{"size and bucket n", `
		west join
		east bucket set $B --n=1
		west bucket set $B --n=4
		both PUT /kv/$B/before-$C v
		east bucket set $B --n=3
		west bucket set $B --n=2
		both PUT /kv/$B/after-$C v
		east converge`},
	{"reap_after and replicas_only", `
		west bucket set $B --reap-after=1s --replicas-only
		west join
		west PUT /kv/$B/k v
		east GET /kv/$B/k ~> status 200
		west DELETE /kv/$B/k?overwrite=true
		west copies ~> 0 copies
		east GET /kv/$B/k => status 404
		east copies ~> 3 copies`},
	{"size and sibling limits", `
		west bucket set $B --max-value=4 --max-siblings=1
		west join
		east PUT /kv/$B/k first
		east PUT /kv/$B/k second
		east converge
		west PUT /kv/$B/other third => too_large
		west PUT /kv/$B/k v ~> too_many_siblings`},
	{"quotas", `
		west bucket set $B --quota=5kB
		west join
		east PUT /kv/$B/large $LARGE
		west PUT /kv/$B/k?overwrite=true v ~> over_quota
		east PUT /kv/$B/more milk
		west GET /kv/$B/more ~> milk`},
	{"import and copy of values", `
		east bucket set $B --ttl=1h
		west join
		east POST /import/$B {"key":"a","type":"value","values":[{"data":"v"}]}\n{"key":"b","type":"set","members":["m"]} !! line 2
		east POST /import/$B?non_atomic=true {"key":"two","type":"value","values":[{"data":"v"},{"data":"w"}]}
		east PUT /kv/$B-old/a v
		east PUT /kv/$B-old/ttl?ttl=2h v
		east set add $B-old/s m
		east bucket copy $B-old $B !! --types
		east PUT /kv/$B-old/large $LARGE
		east export $B-old
		east import $D/output --bucket=$B !! --types
		east GET /kv/$B/a => status 404
		east delete $B-old/s --items
		east bucket copy $B-old $B --missing
		east PUT /kv/$B-old/b w
		east bucket copy $B-old $B => copied 1
		east converge
		west GET /kv/$B/ttl => Expires
		west export $B => "values":[{"data":"v"},{"data":"w"}]`},
	{"import and copy of data types", `
		west join --types
		east POST /import/$B {"key":"s","type":"set","members":["m"],"expires":"2099-01-01T00:00:00Z"} !! delete the key
		east POST /import/$B {"key":"s","type":"set","members":["m"]}
		east hash set $B-old/h f=milk
		east bucket copy $B-old $B --missing --maybe-deleted
		east converge
		west GET /hash/$B/h => milk
		east bucket set $B-old --ttl=1h
		east bucket copy $B-old $B !! without --types`},
	{"restores that write new versions", `
		both bucket set $B --policy=lww
		west join --types
		east PUT /kv/$B/k milk
		east set add $B/s tea
		east backup create $D/backups
		east delete $B/k
		east delete $B/s --items
		east converge
		east backup restore $D/backups --bucket=$B --deleted
		west GET /kv/$B/k ~> milk
		west GET /set/$B/s ~> tea
		both bucket set $B-ttl --policy=lww
		west link add $B-ttl --from=$EAST --peer-token-file=$D/east
		west backup restore $D/backups --bucket=$B --into=$B-ttl --dry-run !! --types
		west backup restore $D/backups --bucket=$B --into=$B-ttl --key=k
		east GET /kv/$B-ttl/k ~> milk`},
	{"rewind", `
		east PUT /kv/$B/a milk
		east PUT /kv/$B/ttl?ttl=1h v
		east backup create $D/backups
		east PUT /kv/$B/ttl?overwrite=true v
		west join --types
		east put $B/a spoiled
		east backup restore $D/backups --bucket=$B --rewind --at=$BACKUP --writers-stopped !! without --types
		east GET /kv/$B/a => spoiled
		east backup restore $D/backups --bucket=$B --rewind --at=$BACKUP --writers-stopped --prefix=a -o json => does not record this link
		west GET /kv/$B/a ~> milk
		east link status --wait=1m
		east backup create $D/backups
		east backup restore $D/backups --bucket=$B --rewind --at=$BACKUP --dry-run -o json => that cluster too. The link`},
	{"merging restores, policy changes, bucket delete", `
		west join
		east PUT /kv/$B/k v
		east backup create $D/backups
		east backup restore $D/backups !! skipped each bucket
		west backup restore $D/backups --bucket=$B !! --deleted
		both PUT /buckets/$B {"policy":"lww"} !! link remove
		both bucket delete $B --with-keys --yes !! link remove
		east bucket set $B --r=1
		east DELETE /buckets/$B !! link remove
		east DELETE /buckets/$B?keep_keys=true !! link remove
		east GET /kv/$B/k
		east leave
		east backup restore $D/backups --bucket=$B
		east bucket set $B --policy=lww
		east bucket delete $B --with-keys --yes`},
	{"properties and tokens", `
		east token create --role=read --label=only-east
		west join
		east bucket set $B --max-value=4
		west PUT /kv/$B/k longer
		east converge
		east token list => only-east
		west token list !> only-east`},
	{"tokens of links", `
		both bucket set $B --policy=lww
		west join
		both PUT /kv/$B/$C v
		east converge
		both backup create $D/backups-$C --with-tokens
		both read $D/backups-$C => "bucket":"$B"
		both export $B
		both doctor -o json => {
		both link status -o json => $B
		both token list -o json
		both GET /buckets => $B
		both inspect /cluster /nodes /repairs /history /slowlog /metrics /debug/pprof/goroutine?debug=2`},
	{"writes from before the link", `
		west delay-across-join => refused by 6 replicas`},
	{"quarantine", `
		west join
		east quarantine-value milk
		east GET /kv/$B/k => status 404
		east quarantine restore --key=$B/k
		west GET /kv/$B/k ~> milk`},
	{"rebalancing", `
		west join
		both PUT /kv/$B/before-$C v
		west cluster set n2 --weight=0 --yes
		both PUT /kv/$B/during-$C v
		east delete $B/before-east
		west layouts ~> versions 2 to 2
		both PUT /kv/$B/after-$C v
		east converge
		west GET /kv/$B/before-east => status 404
		west GET /kv/$B/during-east`},
	{"Redis port", `
		both bucket set redis-0 --policy=lww
		west link add redis-0 --from=$EAST --peer-token-file=$D/east
		both redis set k v => use HTTP
		both redis get k => use HTTP
		both redis eval return(redis.call('incr',KEYS[1])) 1 k => use HTTP
		both redis flushall => use HTTP`},
	{"lost disks", `
		west bucket set $B --n=1
		west join
		east PUT /kv/$B/k milk
		west GET /kv/$B/k ~> milk
		west wipe
		west link status ~> blocked (paused)
		west link resync $B
		west GET /kv/$B/k ~> milk`},
}

func TestFeaturesOfLinkedBuckets(t *testing.T) { //nolint:tparallel // the rows share two clusters, and some stop nodes
	t.Parallel()
	if !trials.Slow() {
		t.Skip("two clusters with every feature are slow: set SLOW=1")
	}
	repairs := node.RepairOptions{ReapEvery: 200 * time.Millisecond, Reap: reap.Rules{IDMemory: time.Second}, OldWrites: time.Millisecond}
	zone := func(c *node.Config) { c.Zone = "a" }
	clusters := map[string]*backupCluster{"east": startBackupNodes(t, 3, repairs, zone), "west": startBackupNodes(t, 4, repairs, zone)}
	for i, feature := range linkedFeatures {
		t.Run(feature.name, func(t *testing.T) {
			r := &featureRow{t: t, clusters: clusters, variables: map[string]string{
				"B": fmt.Sprint("row", i), "D": t.TempDir(), "LARGE": strings.Repeat("x", 300_000),
				"EAST": clusters["east"].nodes[0].ClientURL(), "ID": kv.NewWriteID(time.Now(), rand.Uint64).String(),
			}}
			for name, c := range clusters {
				r.check(os.WriteFile(filepath.Join(r.variables["D"], name), []byte(secret.AdminToken(c.configs[0].Secrets[0])), 0o600))
			}
			for line := range strings.Lines(strings.TrimSpace(feature.script)) {
				where, step, _ := strings.Cut(strings.TrimSpace(line), " ")
				for name := range strings.FieldsSeq(strings.Replace(where, "both", "east west", 1)) {
					r.variables["C"] = name
					r.runStep(clusters[name], step)
				}
			}
			r.expectNoKeyExpiry()
		})
	}
}

// featureRow runs the script of one row of [linkedFeatures].
type featureRow struct {
	t         *testing.T
	clusters  map[string]*backupCluster
	variables map[string]string
	requests  int
}

func (r *featureRow) check(err error) {
	if err != nil {
		r.t.Fatal(err)
	}
}

func (r *featureRow) expand(text string) string {
	return os.Expand(text, func(name string) string { return r.variables[name] })
}

func (r *featureRow) runStep(c *backupCluster, step string) {
	action, operator, want := step, "", ""
	for _, o := range []string{"=>", "!>", "~>", "!!"} {
		if before, after, found := strings.Cut(step, " "+o+" "); found {
			action, operator, want = before, o, r.expand(after)
		}
	}
	poll := time.NewTicker(50 * time.Millisecond)
	defer poll.Stop()
	for begun := time.Now(); ; <-poll.C {
		got, ok := r.perform(c, action)
		r.expectNoLinkToken(action, got)
		switch operator {
		case "!>":
			ok = ok && !strings.Contains(got, want)
		case "!!":
			ok = !ok && isLinkRefusal(got) && strings.Contains(got, want)
		case "=>", "~>":
			ok = strings.Contains(got, want)
		}
		if ok {
			return
		}
		waits := operator == "~>" || action == "converge"
		if !waits || time.Since(begun) > 30*time.Second {
			r.t.Fatalf("%s %s: %.1500s", r.variables["C"], step, got)
		}
	}
}

func isLinkRefusal(output string) bool {
	if !strings.HasPrefix(output, "status") {
		return strings.Contains(output, "is linked to another cluster")
	}
	return strings.HasPrefix(output, "status 409") && strings.Contains(output, `"linked_bucket"`) && strings.Contains(output, `"not_applied"`)
}

// perform runs one action, and reports whether it has succeeded.
func (r *featureRow) perform(c *backupCluster, action string) (output string, ok bool) {
	words := strings.Fields(r.expand(action))
	switch words[0] {
	case "GET", "PUT", "POST", "DELETE":
		return r.sendRequest(c, words[0], words[1], strings.ReplaceAll(strings.Join(words[2:], " "), `\n`, "\n"))
	case "join":
		return r.perform(c, "link add $B --from=$EAST --peer-token-file=$D/east"+strings.TrimPrefix(action, "join"))
	case "leave":
		e, _ := c.nodes[0].Buckets().Get(r.variables["B"])
		return r.perform(c, "link remove $B "+e.Links()[0].Peer)
	case "converge":
		east, eastOK := r.perform(r.clusters["east"], "export $B")
		west, westOK := r.perform(r.clusters["west"], "export $B")
		_, east, _ = strings.Cut(east, "\n") // the header has the bucket's properties
		_, west, _ = strings.Cut(west, "\n")
		return east + "\n" + west, eastOK && westOK && east == west
	case "redis":
		var args []any
		for _, word := range words[1:] {
			args = append(args, word)
		}
		err := c.redis[0].Do(r.t.Context(), args...).Err()
		return fmt.Sprint(err), err == nil
	}
	return r.performOnNodes(c, words)
}

// performOnNodes runs the actions that are not available to clients, and treats any other as a command.
func (r *featureRow) performOnNodes(c *backupCluster, words []string) (output string, ok bool) {
	switch words[0] {
	case "copies":
		output = r.countCopies(c)
	case "wipe":
		r.wipeReplica(c)
	case "read":
		output = r.readFiles(words[1])
	case "inspect":
		output = r.readAdminRoutes(c, words[1:])
	case "quarantine-value":
		r.quarantineValue(c.nodes[0], words[1])
	case "delay-across-join":
		return r.delayAcrossJoin(c)
	case "layouts":
		view := c.nodes[0].Views().Current()
		output = fmt.Sprintf("versions %d to %d", view.Roots()[0].Version(), view.Newest().Version())
	default:
		return r.runCommand(c, words)
	}
	return output, true
}

// runCommand runs a command, and saves its output in $D/output.
func (r *featureRow) runCommand(c *backupCluster, words []string) (output string, ok bool) {
	if words[0] == "link" || words[0] == "token" || slices.Contains(words, "--with-tokens") {
		words = append(words, r.expand("--token-file=$D/$C"))
	}
	got := c.try(words...)
	if got.code != 0 {
		return got.out + got.err, false
	}
	if words[0] == "backup" && words[1] == "create" {
		r.variables["BACKUP"] = strings.Fields(got.out)[0]
	}
	r.check(os.WriteFile(r.expand("$D/output"), []byte(got.out), 0o600))
	return got.out, true
}

// sendRequest sends each request to another node, and keeps the tokens of the response. A header may follow the target after "|".
func (r *featureRow) sendRequest(c *backupCluster, method, target, body string) (output string, ok bool) {
	r.requests++
	target, header, _ := strings.Cut(target, "|")
	address := c.nodes[r.requests%len(c.nodes)].ClientURL()
	request, err := http.NewRequestWithContext(r.t.Context(), method, address+"/v1"+target, strings.NewReader(body))
	r.check(err)
	if name, value, found := strings.Cut(header, ":"); found {
		request.Header.Set(name, value)
	}
	request.Close = true
	response, err := http.DefaultClient.Do(request)
	r.check(err)
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	r.check(err)
	var page struct {
		Cursor string `json:"cursor"`
	}
	_ = json.Unmarshal(text, &page) // only the change feed has a cursor
	for name, token := range map[string]string{
		"CONTEXT": response.Header.Get(schema.HeaderContext), "SESSION": response.Header.Get(schema.HeaderSession), "CURSOR": page.Cursor,
	} {
		if token != "" {
			r.variables[name] = token
		}
	}
	return fmt.Sprintf("status %d %s %v", response.StatusCode, text, response.Header), response.StatusCode < http.StatusMultipleChoices
}

// visitRecords calls visit for each copy of each record of the row's bucket, with the index of its node.
func (r *featureRow) visitRecords(c *backupCluster, visit func(int, kv.Key, kv.Record)) {
	for i, n := range c.nodes {
		for partition := range uint16(c.configs[i].Partitions) {
			r.check(n.Store().ScanLeaves(partition, 0, 255, kv.Key{}, func(key kv.Key, record kv.Record, _ uint64) error {
				if key.Bucket == r.variables["B"] {
					visit(i, key, record)
				}
				return nil
			}))
		}
	}
}

// wipeReplica gives an empty disk to a node that stores the row's bucket.
func (r *featureRow) wipeReplica(c *backupCluster) {
	var replica int
	r.visitRecords(c, func(i int, _ kv.Key, _ kv.Record) { replica = i })
	r.check(c.nodes[replica].Close())
	config := &c.configs[replica]
	config.Dir, config.Bootstrap, config.RejoinEmpty = c.t.TempDir(), false, true
	config.Seeds = []string{c.configs[(replica+1)%len(c.nodes)].Gossip}
	for { // like starling serve, restart the node until it has taken the member's place
		c.start(replica)
		n := c.nodes[replica]
		stopped := make(chan error, 1)
		go func() { stopped <- n.Wait() }()
		select {
		case <-n.Ready():
			return
		case failed := <-stopped:
			if err := cmp.Or(n.Close(), n.Rejoin(failed)); !errors.Is(err, node.ErrHolderAlive) {
				r.check(err)
			}
		}
	}
}

func (r *featureRow) expectNoKeyExpiry() {
	for name, c := range r.clusters {
		r.visitRecords(c, func(_ int, key kv.Key, record kv.Record) {
			if record.Told() != 0 || (record.Notes != nil && record.Notes.Cut != 0) {
				r.t.Errorf("%v has a cut or an expiry of the whole key in %s: %+v", key, name, record)
			}
		})
	}
}
