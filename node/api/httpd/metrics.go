package httpd

import (
	"maps"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"
	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/internal/diagnostics/slowlog"
)

// metrics holds the server's Prometheus metrics.
type metrics struct {
	requests    *prometheus.CounterVec   // number of requests, by route, method and status
	seconds     *prometheus.HistogramVec // request latency, by route and method
	received    prometheus.Counter
	sent        prometheus.Counter
	inFlight    prometheus.Gauge
	connections prometheus.Gauge
	refused     *prometheus.CounterVec // refused requests and connections, by the limit that was reached
	evicted     *prometheus.CounterVec // connections that yielded to a smaller user, by the same label

	handshakesFailed prometheus.Counter

	// byLabels caches the counters for each combination of labels. It is copied on write, with mu held.
	byLabels atomic.Pointer[map[responseLabels]responseCounters]
	mu       sync.Mutex
}

// responseLabels are the metric labels of a response.
type responseLabels struct {
	route, method string
	status        int
}

// responseCounters are the metrics for one combination of labels.
type responseCounters struct {
	requests prometheus.Counter
	seconds  prometheus.Observer
}

// latencyBounds are the histogram's bucket bounds in seconds. They double from 128 µs to 67 s.
var latencyBounds = prometheus.ExponentialBuckets(128e-6, 2, latencyBuckets)

// namespace and subsystem form the prefix of all metric names in this package.
const namespace, subsystem = "starling", "http"

func newMetrics(reg prometheus.Registerer) (*metrics, error) {
	opts := func(name, help string) prometheus.Opts {
		return prometheus.Opts{Namespace: namespace, Subsystem: subsystem, Name: name, Help: help}
	}
	m := &metrics{
		requests: prometheus.NewCounterVec(prometheus.CounterOpts(
			opts("requests_total", "HTTP requests that received a response.")), []string{"route", "method", "code"}),
		seconds: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Namespace: namespace, Subsystem: subsystem, Name: "request_seconds",
			Help: "Time from the first byte of a request until its response is ready to be sent.", Buckets: latencyBounds,
		}, []string{"route", "method"}),
		received: prometheus.NewCounter(prometheus.CounterOpts(
			opts("received_bytes_total", "Bytes received in the bodies of requests for keys."))),
		sent: prometheus.NewCounter(prometheus.CounterOpts(
			opts("sent_bytes_total", "Bytes sent to clients."))),
		inFlight: prometheus.NewGauge(prometheus.GaugeOpts(
			opts("requests_in_flight", "HTTP requests that are being handled."))),
		connections: prometheus.NewGauge(prometheus.GaugeOpts(
			opts("connections", "Open HTTP connections."))),
		refused: prometheus.NewCounterVec(prometheus.CounterOpts(
			opts("refused_total", "Requests and connections refused because the node was at its limit of requests, bytes, connections or files.")),
			[]string{"limit"}),
		evicted: prometheus.NewCounterVec(prometheus.CounterOpts(
			opts("evicted_total", "Connections of the largest user that were closed because another user needed bytes or connections.")),
			[]string{"limit"}),
		handshakesFailed: prometheus.NewCounter(prometheus.CounterOpts(
			opts("tls_handshakes_failed_total", "Connections on which the TLS handshake failed."))),
	}
	// These series start at zero, because Prometheus does not count the first sample of a series as an increase.
	for _, limit := range []string{limitRequests, limitBytes, limitConnections, limitFiles} {
		m.refused.WithLabelValues(limit)
	}
	m.evicted.WithLabelValues(limitBytes)
	m.evicted.WithLabelValues(limitConnections)
	m.byLabels.Store(&map[responseLabels]responseCounters{})
	for _, c := range []prometheus.Collector{
		m.requests, m.seconds, m.received, m.sent, m.inFlight, m.connections, m.refused, m.evicted,
		m.handshakesFailed,
	} {
		if err := reg.Register(c); err != nil {
			return nil, err
		}
	}
	return m, nil
}

// registerLimit registers a gauge for the limiter's current concurrency limit.
func (*metrics) registerLimit(reg prometheus.Registerer, l *limiter) error {
	return reg.Register(prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Namespace: namespace, Subsystem: subsystem, Name: "requests_limit",
		Help: "Current limit on concurrent requests for keys. It falls while the machine is overloaded.",
	}, func() float64 { return float64(l.currentLimit()) }))
}

// observeResponse records the status and latency of an exchange whose response is ready to be sent.
func (m *metrics) observeResponse(route, method string, x *Exchange, took time.Duration) {
	c := m.countersFor(responseLabels{route, method, x.status()})
	c.requests.Inc()
	c.seconds.Observe(took.Seconds())
}

// countersFor returns the counters for a combination of labels. It caches them, because looking them up in
// Prometheus would double the cost of recording a request.
func (m *metrics) countersFor(k responseLabels) responseCounters {
	if c, ok := (*m.byLabels.Load())[k]; ok {
		return c
	}
	c := responseCounters{
		m.requests.WithLabelValues(k.route, k.method, strconv.Itoa(k.status)), m.seconds.WithLabelValues(k.route, k.method),
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	kinds := maps.Clone(*m.byLabels.Load())
	kinds[k] = c
	m.byLabels.Store(&kinds)
	return c
}

// The values of the label "limit".
const (
	limitRequests    = "requests"
	limitBytes       = "bytes"
	limitConnections = "connections"
	limitFiles       = "files"
)

// countRefusal counts a request or connection that was refused because of a resource limit.
func (m *metrics) countRefusal(limit string) { m.refused.WithLabelValues(limit).Inc() }

// methodLabel returns the metric label for an HTTP method. All unknown methods share one label, so that
// clients cannot create arbitrarily many series.
func methodLabel(method []byte) string {
	for _, known := range []string{
		fasthttp.MethodGet, fasthttp.MethodHead, fasthttp.MethodPut, fasthttp.MethodDelete, fasthttp.MethodPost, fasthttp.MethodPatch,
	} {
		if string(method) == known {
			return known
		}
	}
	return otherMethod
}

const otherMethod = "other"

// CountReceived adds n bytes to the metric of received request bodies.
func (s *Server) CountReceived(n int) { s.metrics.received.Add(float64(n)) }

// Latencies is a histogram of request latencies. The first bucket counts requests up to 128 µs, each further
// bucket doubles that bound, and the last bucket counts all slower requests.
type Latencies [latencyBuckets + 1]uint32

// addHistogram adds the counts of a Prometheus histogram, whose buckets are cumulative.
func (l *Latencies) addHistogram(h *dto.Histogram) {
	below := uint64(0)
	for i, b := range h.GetBucket() {
		l[i] += uint32(b.GetCumulativeCount() - below)
		below = b.GetCumulativeCount()
	}
	l[latencyBuckets] += uint32(h.GetSampleCount() - below)
}

// Since returns the bucket counts of l minus those of an earlier histogram. It omits trailing empty buckets.
func (l *Latencies) Since(before Latencies) []uint32 {
	out := make([]uint32, 0, len(l))
	used := 0
	for i := range l {
		out = append(out, l[i]-before[i])
		if out[i] != 0 {
			used = i + 1
		}
	}
	return out[:used]
}

const latencyBuckets = 20

// Load summarizes the HTTP requests on keys since the node started.
type Load struct {
	Reads, Writes Latencies
	Failed        uint32 // requests that ended with status 429 or 5xx
}

// keyRoutes are the routes of the requests on keys. Only these appear in the [Load] and the slow log, because watches
// and many admin requests take long by design.
var keyRoutes = []string{"/kv/", "/batch", "/counter/", "/set/", "/hash/", "/zset/", "/expire/"}

// logSlow records a request in the slow log, if it is a request on keys and the client was allowed to make it.
func (s *Server) logSlow(route string, x *Exchange, took time.Duration) {
	if !slices.Contains(keyRoutes, route) || x.status() == fasthttp.StatusUnauthorized || x.status() == fasthttp.StatusForbidden {
		return
	}
	req := x.describeRequest()
	e := slowlog.Entry{
		Protocol: req.Protocol, Command: req.Command, Bucket: req.Bucket, Status: x.status(), Client: x.RemoteAddr().String(),
		Summary: s.tracer.Summarize(x.recording.recorder), Traceparent: req.Traceparent,
	}
	if req.Key != "" {
		e.Keys = []jsontext.Text{req.Key}
	}
	s.slowLog.Add(e, took)
}

// Load sums the metrics of the requests on keys.
func (s *Server) Load() (out Load) {
	seen := make(map[responseLabels]bool)
	for k, c := range *s.metrics.byLabels.Load() {
		if !slices.Contains(keyRoutes, k.route) {
			continue
		}
		if k.status >= fasthttp.StatusInternalServerError || k.status == fasthttp.StatusTooManyRequests {
			out.Failed += uint32(readMetric(c.requests).GetCounter().GetValue())
		}
		// omit the status, because one latency histogram covers all statuses of a route and method
		histogram := responseLabels{route: k.route, method: k.method}
		if seen[histogram] {
			continue
		}
		seen[histogram] = true
		into := &out.Writes
		if k.method == fasthttp.MethodGet || k.method == fasthttp.MethodHead {
			into = &out.Reads
		}
		if h, ok := c.seconds.(prometheus.Metric); ok {
			into.addHistogram(readMetric(h).GetHistogram())
		}
	}
	return out
}

func readMetric(m prometheus.Metric) *dto.Metric {
	var out dto.Metric
	_ = m.Write(&out) // fails only for invalid metrics
	return &out
}
