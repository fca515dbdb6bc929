package replay

import (
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/starling-kv/starling/chaos/linear"
)

// route describes an HTTP request by its equivalent in Redis. The two share their placeholders.
type route struct {
	families string // the names of the families that use the route, separated by commas
	request  string // the method, the target, and optionally the body ("-" for none) and a header
	// model is a script that returns what decodeResponse makes of the response. In it, r runs a command on the key.
	// It is empty for a listing, which is checked key by key.
	model string
}

const (
	allTypes  = "string,counter,hash,set,zset"
	readValue = `return r('GET') or 404`
	putIfNew  = `return r('SET', $value, 'NX') and 204 or 412`
	// readExpiry is not a script but a command, whose reply matchExpiry understands.
	readExpiry = "PEXPIRETIME"

	routePrelude = `local function r(name, ...) return redis.call(name, KEYS[1], ...) end
		local function sorted(names) table.sort(names) return names end
		local function with(read, names) for i, n in ipairs(names) do names[i] = {n, r(read, n)} end return names end
		local function clear(count) local n = r(count) r('DEL') return n end `
)

var routes = []route{
	{"string,counter", "GET /kv/$path?exact=true", readValue},
	{"string,counter", "GET /kv/$path", readValue},
	{"string", "PUT /kv/$path?overwrite=$overwrite $value", `r('SET', $value) return 204`},
	{"string", "PUT /kv/$path?overwrite=$overwrite&ttl=$seconds $value", `r('SET', $value, 'EX', $seconds) return 204`},
	{"string", "PUT /kv/$path?exclusive=true $value", putIfNew},
	{"string", "PUT /kv/$path $value If-None-Match:*", putIfNew},
	{"string", "PUT /kv/$path $value If-Match:$etag", `return r('GET') == $tagged and r('SET', $value) and 204`},
	{"string", "DELETE /kv/$path - If-Match:$etag", `return r('GET') == $tagged and r('DEL') and 204`},
	{"string,counter", "DELETE /kv/$path?overwrite=$overwrite", `r('DEL') return 204`},
	{allTypes + ",list,stream", "DELETE /kv/$path?items=true", `r('DEL') return 204`},
	{"database", "GET /kv/$bucket?limit=2", ""},

	{"counter", `POST /batch {"requests":[{"get":"$path"}]}`, readValue},
	{"string", `POST /batch {"requests":[{"put":"$path","value":"$value","overwrite":$overwrite}]}`, `r('SET', $value) return 204`},
	{"string", `POST /batch {"requests":[{"delete":"$path","overwrite":$overwrite}]}`, `r('DEL') return 204`},

	{"counter", "GET /counter/$path", `return r('GET') or 0`},
	{"counter", `POST /counter/$path {"add":$unique}`, `return r('INCRBYFLOAT', $unique)`},
	{"counter", `POST /counter/$path {"set":$unique}`, `r('SET', $unique) return $unique`},
	{"counter", "DELETE /counter/$path", `return r('DEL')`},

	{"set", "GET /set/$path", `return sorted(r('SMEMBERS'))`},
	{"set", "GET /set/$path?count=true", `return r('SCARD')`},
	{"set", "GET /set/$path?item=$member", `return r('SISMEMBER', $member) == 1 and $member or {}`},
	{"set", `POST /set/$path {"add":["$second"],"remove":["$member"]}`, `return {r('SADD', $second), r('SREM', $member)}`},
	{"set", `POST /set/$path {"remove":["$member","$second"]}`, `return {0, r('SREM', $member, $second)}`},
	{"set", "DELETE /set/$path", `return clear('SCARD')`},

	{"hash", "GET /hash/$path", `return with('HGET', sorted(r('HKEYS')))`},
	{"hash", "GET /hash/$path?count=true", `return r('HLEN')`},
	{"hash", "GET /hash/$path?field=$member", `return r('HEXISTS', $member) == 1 and with('HGET', {$member}) or {}`},
	{
		"hash", `POST /hash/$path {"set":{"$second":"$unique"},"remove":["$member"]}`,
		`return {r('HSET', $second, $unique), r('HDEL', $member)}`,
	},
	{
		"hash", `POST /hash/$path {"add":{"$member":$count}}`,
		`if not tonumber(r('HGET', $member) or 0) then return 'not_number' end
		return {1 - r('HEXISTS', $member), 0, $member, r('HINCRBYFLOAT', $member, $count)}`,
	},
	{"hash", "DELETE /hash/$path", `return clear('HLEN')`},

	{"zset", "GET /zset/$path", `return with('ZSCORE', sorted(r('ZRANGE', 0, -1)))`},
	{"zset", "GET /zset/$path?by=score&from=$count", `return r('ZRANGEBYSCORE', $count, 'inf', 'WITHSCORES')`},
	{"zset", "GET /zset/$path?by=score&order=desc", `return r('ZREVRANGE', 0, -1, 'WITHSCORES')`},
	{"zset", "GET /zset/$path?count=true", `return r('ZCARD')`},
	{"zset", "GET /zset/$path?item=$member", `return r('ZSCORE', $member) and with('ZSCORE', {$member}) or {}`},
	{
		"zset", `POST /zset/$path {"set":{"$second":$count},"remove":["$member"]}`,
		`return {r('ZADD', $count, $second), r('ZREM', $member)}`,
	},
	{
		"zset", `POST /zset/$path {"add":{"$member":$count}}`,
		`return {r('ZSCORE', $member) and 0 or 1, 0, $member, r('ZINCRBY', $count, $member)}`,
	},
	{"zset", "DELETE /zset/$path", `return clear('ZCARD')`},

	{allTypes + ",list", "GET /expire/$path", readExpiry},
	{allTypes + ",list", `POST /expire/$path {"ttl":$seconds}`, `return r('EXPIRE', $seconds) == 1 and 200 or 404`},
	{"string,hash,stream", `POST /expire/$path {"ttl":"never"}`, `r('PERSIST') return r('EXISTS') == 1 and 200 or 404`},
}

func listRouteTemplates(family string) (templates []template) {
	for i, r := range routes {
		if slices.Contains(strings.Split(r.families, ","), family) {
			readOnly := strings.HasPrefix(r.request, http.MethodGet) || r.model == readValue
			templates = append(templates, template{r.request, readOnly, &routes[i]})
		}
	}
	return templates
}

var placeholder = regexp.MustCompile(`\$[a-z]+`)

// expandRoute fills in the arguments of an HTTP request and of its model.
func (g *generator) expandRoute(c command, t template, key string) command {
	if g.etag.tag == "" && strings.Contains(t.text, "$etag") { // a plain PUT returns the first ETag
		all := listRouteTemplates(g.family.name)
		return g.expand(all[slices.IndexFunc(all, func(t template) bool { return t.name() == "PUT /kv/" })], key)
	}
	member := g.rng.IntN(len(g.members))
	sent := map[string]string{
		"$bucket": g.keys.Bucket, "$path": g.keys.Bucket + "/" + url.PathEscape(key), "$etag": g.etag.tag, "$tagged": g.etag.value,
		"$overwrite": strconv.FormatBool(g.keys.Siblings || g.rng.IntN(2) == 0),
		"$member":    allMembers[member], "$second": allMembers[(member+1+g.rng.IntN(len(allMembers)-1))%len(allMembers)],
	}
	replayed := maps.Clone(sent)
	c.args = strings.Fields(placeholder.ReplaceAllStringFunc(t.text, func(word string) string {
		if sent[word] == "" {
			args, model := g.expandWord(&c, word, key)
			sent[word], replayed[word] = args[0], model[0]
		}
		return sent[word]
	}))
	// Redis keeps every script that it has run, so the values go into the arguments.
	var values []string
	script := placeholder.ReplaceAllStringFunc(t.route.model, func(word string) string {
		values = append(values, replayed[word])
		return fmt.Sprintf("ARGV[%d]", len(values))
	})
	if c.model = append([]string{"EVAL", routePrelude + script, "1", key}, values...); script == readExpiry {
		c.model = []string{readExpiry, key}
	}
	return c
}

// response holds the fields of all JSON responses.
type response struct {
	Code    string     `json:"code"`
	Outcome string     `json:"outcome"`
	Status  int        `json:"status"`
	Error   *response  `json:"error"`
	Answers []response `json:"answers"`
	Expires *time.Time `json:"expires"`
	Keys    []string   `json:"keys"`
	Next    string     `json:"next"`
	Value   any        `json:"value"`
	Count   any        `json:"count"`
	Added   any        `json:"added"`
	Removed any        `json:"removed"`
	Values  any        `json:"values"`
	Items   any        `json:"items"`
}

// morePages ends a decoded response that is not the last page.
const morePages = "..."

// decodeResponse reduces a response to the values in its body, or to its status if it has none.
func decodeResponse(c command, status int, body []byte) (linear.Reply, linear.Outcome) {
	var r response
	if json.Unmarshal(body, &r) != nil {
		r.Value = string(body)
	}
	if len(r.Answers) == 1 {
		if r, status = r.Answers[0], r.Answers[0].Status; r.Error != nil {
			r = *r.Error
		}
	}
	if outcome := classifyResponse(c, status, r); outcome != linear.OK {
		return linear.Reply{}, outcome
	}
	texts := flattenJSON([]any{r.Value, r.Count, r.Added, r.Removed, r.Values, r.Items})
	switch {
	case r.Code == "not_number":
		texts = []string{r.Code}
	case status >= http.StatusMultipleChoices && status != http.StatusNotFound && status != http.StatusPreconditionFailed:
		return linear.Reply{Kind: linear.Error, Text: fmt.Sprintf("-%d %s", status, body)}, linear.OK
	case c.route.model == readExpiry:
		return linear.Reply{Kind: linear.Integer, Text: decodeExpiry(status, r.Expires)}, linear.OK
	case status != http.StatusOK || c.name == "POST /expire/":
		texts = []string{strconv.Itoa(status)}
	case r.Next != "":
		texts = slices.Concat(texts, []string{morePages})
	}
	return linear.Reply{Kind: linear.Bulk, Text: strings.Join(texts, " ")}, linear.OK
}

func classifyResponse(c command, status int, r response) linear.Outcome {
	unavailable := status >= http.StatusInternalServerError || status == http.StatusTooManyRequests
	switch {
	case r.Outcome == "unknown", unavailable && r.Outcome != "not_applied":
		return linear.Unknown
	case unavailable:
		return linear.Failed
	case status == http.StatusPreconditionFailed && strings.Contains(c.route.request, "$etag"):
		return linear.Failed // an ETag can change while the value stays the same
	}
	return linear.OK
}

func decodeExpiry(status int, expires *time.Time) string {
	switch {
	case status == http.StatusNotFound:
		return "-2"
	case expires == nil:
		return "-1"
	}
	return strconv.FormatInt(expires.UnixMilli(), 10)
}

// flattenJSON returns the strings and numbers in v, with the fields of a hash in the order of their names.
func flattenJSON(v any) (texts []string) {
	switch v := v.(type) {
	case string:
		return []string{v}
	case float64:
		return []string{strconv.FormatFloat(v, 'f', -1, 64)}
	case []any:
		for _, e := range v {
			texts = append(texts, flattenJSON(e)...)
		}
	case map[string]any:
		if data, ok := v["data"]; ok { // a value in a batch
			return flattenJSON(data)
		}
		if score, ok := v["score"]; ok {
			return flattenJSON([]any{v["item"], score})
		}
		for _, name := range slices.Sorted(maps.Keys(v)) {
			texts = append(texts, flattenJSON([]any{name, v[name]})...)
		}
	}
	return texts
}

// matchResponse compares a decoded response with the result of its model. A first page must be the start of that result.
func matchResponse(got, want linear.Reply) bool {
	all := strings.Join(want.Flatten(), " ")
	if page, more := strings.CutSuffix(got.Text, morePages); more {
		return strings.HasPrefix(all+" ", page)
	}
	return got.Text == all
}
