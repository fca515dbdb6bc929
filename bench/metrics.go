package bench

import (
	"context"
	"fmt"
	"io"
	"maps"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"
)

// Metrics maps Prometheus series to their values. A key is a name and its sorted labels, as in
// calls_total{from="a", to="b"}.
type Metrics map[string]float64

// Sum adds up all series with the given name, regardless of their labels.
func (m Metrics) Sum(name string) (sum float64) {
	for series, v := range m {
		if rest, ok := strings.CutPrefix(series, name); ok && (rest == "" || rest[0] == '{') {
			sum += v
		}
	}
	return sum
}

// Since returns how much each series has grown since an earlier snapshot.
func (m Metrics) Since(before Metrics) Metrics {
	grown := make(Metrics, len(m))
	for series, v := range m {
		grown[series] = v - before[series]
	}
	return grown
}

const (
	scrapeTimeout = 10 * time.Second
	maxScrape     = 16 << 20 // largest accepted response, in bytes
)

// Scrape returns the summed metrics of several processes, given the URLs of their admin ports
// (http://host:port).
func Scrape(ctx context.Context, admins ...string) (Metrics, error) {
	sum := Metrics{}
	for _, admin := range admins {
		if err := scrapeInto(ctx, admin+"/metrics", sum); err != nil {
			return nil, err
		}
	}
	return sum, nil
}

// ScrapeLive forces a garbage collection in one process and then returns its metrics.
func ScrapeLive(ctx context.Context, admin string) (Metrics, error) {
	if err := fetchURL(ctx, admin+"/debug/pprof/heap?gc=1", func(io.Reader) error { return nil }); err != nil {
		return nil, err
	}
	return Scrape(ctx, admin)
}

func scrapeInto(ctx context.Context, url string, into Metrics) error {
	return fetchURL(ctx, url, func(body io.Reader) error { return into.AddText(body) })
}

func fetchURL(ctx context.Context, url string, read func(body io.Reader) error) error {
	ctx, cancel := context.WithTimeout(ctx, scrapeTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, http.NoBody)
	if err != nil {
		return err
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close() //nolint:errcheck // only read from
	if resp.StatusCode != http.StatusOK {
		return fmt.Errorf("%s: status %s", url, resp.Status)
	}
	return read(io.LimitReader(resp.Body, maxScrape))
}

// AddText adds the samples of a page in the Prometheus text format.
func (m Metrics) AddText(text io.Reader) error {
	parser := expfmt.NewTextParser(model.UTF8Validation)
	families, err := parser.TextToMetricFamilies(text)
	if err != nil {
		return err
	}
	samples, err := expfmt.ExtractSamples(&expfmt.DecodeOptions{}, slices.Collect(maps.Values(families))...)
	for _, sample := range samples {
		m[sample.Metric.String()] += float64(sample.Value)
	}
	return err
}
