/** What the starter's packages share. Like {@code batch} and {@code jpa}, this is not an API. */
package lockkeeper.spring.support;
