package lockkeeper.spring;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import jakarta.persistence.AttributeConverter;
import jakarta.persistence.CascadeType;
import jakarta.persistence.Column;
import jakarta.persistence.Convert;
import jakarta.persistence.ElementCollection;
import jakarta.persistence.Embeddable;
import jakarta.persistence.Entity;
import jakarta.persistence.EntityManager;
import jakarta.persistence.EntityManagerFactory;
import jakarta.persistence.Id;
import jakarta.persistence.IdClass;
import jakarta.persistence.ManyToOne;
import jakarta.persistence.OneToMany;
import jakarta.persistence.Version;
import java.io.Serializable;
import java.time.LocalDateTime;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.UUID;
import java.util.function.Supplier;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.springframework.context.annotation.Bean;
import org.springframework.dao.OptimisticLockingFailureException;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.orm.jpa.EntityManagerHolder;
import org.springframework.orm.jpa.JpaTransactionManager;
import org.springframework.orm.jpa.LocalContainerEntityManagerFactoryBean;
import org.springframework.orm.jpa.persistenceunit.PersistenceManagedTypes;
import org.springframework.orm.jpa.vendor.HibernateJpaVendorAdapter;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/** Calls a locked method in a persistence context that is already open, as open-in-view does. */
class JpaTest extends Applications {
    private EntityManagerFactory factory;
    private EntityManager manager;
    private JdbcTemplate other;
    private Service service;

    @Entity(name = "account")
    static class Account {
        @Id
        long id;
        long balance;
        String note;
        @Convert(converter = Text.class)
        StringBuilder settings;
        @OneToMany(mappedBy = "account", cascade = CascadeType.ALL)
        List<Card> cards;
        @ElementCollection
        Set<String> tags;
        Address address;
        LocalDateTime updated;
    }

    @Embeddable
    static class Address {
        String city;
        String street;
    }

    @Entity(name = "card")
    static class Card {
        @Id
        long id;
        String note;
        @Version
        @Column(columnDefinition = "int default 0")
        int version;
        @ManyToOne
        Account account;
    }

    @Entity(name = "seat")
    @IdClass(SeatId.class)
    static class Seat {
        @Id
        long coach;
        @Id
        long place;
        int bookings;
    }

    @SuppressWarnings("serial")
    static class SeatId implements Serializable {
        long coach;
        long place;

        @Override
        public boolean equals(Object object) {
            return object instanceof SeatId that && coach == that.coach && place == that.place;
        }

        @Override
        public int hashCode() {
            return Objects.hash(coach, place);
        }
    }

    @Entity(name = "report")
    static class Report {
        @Id
        long id;
        long total;
    }

    /** Converts a class without equals(). */
    public static class Text implements AttributeConverter<StringBuilder, String> {
        @Override
        public String convertToDatabaseColumn(StringBuilder value) {
            return value.toString();
        }

        @Override
        public StringBuilder convertToEntityAttribute(String column) {
            return new StringBuilder(column);
        }
    }

    static class Persistence {
        @Bean
        DataSource source() {
            return new DriverManagerDataSource(
                "jdbc:h2:mem:" + UUID.randomUUID() + ";DB_CLOSE_DELAY=-1");
        }

        @Bean
        LocalContainerEntityManagerFactoryBean factory(DataSource source) {
            var factory = new LocalContainerEntityManagerFactoryBean();
            factory.setDataSource(source);
            factory.setJpaVendorAdapter(new HibernateJpaVendorAdapter());
            factory.setManagedTypes(PersistenceManagedTypes.of(Account.class.getName(),
                Card.class.getName(), Seat.class.getName(), Report.class.getName()));
            factory.setJpaPropertyMap(Map.of("hibernate.hbm2ddl.auto", "create"));
            return factory;
        }

        @Bean
        JpaTransactionManager jpa(EntityManagerFactory factory) {
            return new JpaTransactionManager(factory);
        }
    }

    static class Service {
        @WithLock("account")
        @Transactional("jpa")
        public <T> T locked(Supplier<T> work) {
            return work.get();
        }
    }

    @BeforeEach
    void openContext() {
        var context = start(List.of(Persistence.class, Service.class));
        service = context.getBean(Service.class);
        factory = context.getBean(EntityManagerFactory.class);
        other = new JdbcTemplate(context.getBean(DataSource.class));
        other.update("INSERT INTO account (id, balance, settings, city) VALUES (1, 0, 'a', 'a')");
        other.update("INSERT INTO card (id, account_id) VALUES (1, 1)");
        manager = factory.createEntityManager();
        TransactionSynchronizationManager.bindResource(factory, new EntityManagerHolder(manager));
    }

    @AfterEach
    void closeContext() {
        TransactionSynchronizationManager.unbindResource(factory);
        manager.close();
    }

    @Test
    void readsSeeThePreviousCommitAndResultsLoadLazily() {
        Account account = manager.find(Account.class, 1L);
        other.update("UPDATE account SET balance = 10");
        assertEquals(11, service.locked(() -> ++manager.find(Account.class, 1L).balance));
        other.update("UPDATE account SET balance = balance + 10");
        service.locked(() -> ++account.balance);
        assertEquals("22", value("balance FROM account"));
        assertEquals(Set.of(), service.locked(() -> manager.find(Account.class, 1L)).tags);
        assertEquals(1, account.cards.size());

        other.update("INSERT INTO account_tags VALUES (1, 'new')");
        assertEquals(Set.of("new"), service.locked(() -> Set.copyOf(account.tags)));
        other.update("INSERT INTO card (id, account_id) VALUES (2, 1)");
        assertEquals(2, service.locked(() -> account.cards.size()));
        other.update("DELETE FROM card WHERE id = 1");
        assertNull(service.locked(() -> manager.find(Card.class, 1L)));
        assertEquals(1, account.cards.size());
    }

    @Test
    void unsavedChangesAreStoredOrReported() {
        for (String change : List.of("note", "card", "tag", "balance")) {
            for (int deposit : List.of(0, 10)) {
                manager.clear();
                other.update("UPDATE account SET balance = 0");
                String text = change + deposit;
                Account account = manager.find(Account.class, 1L);
                switch (change) {
                    case "note" -> account.note = text;
                    case "card" -> account.cards.get(0).note = text;
                    case "tag" -> account.tags.add(text);
                    default -> account.balance += 100;
                }
                other.update("UPDATE account SET balance = ?", deposit);
                if (deposit > 0 && change.equals("balance")) {
                    assertThrows(OptimisticLockingFailureException.class,
                        () -> service.locked(() -> ++account.balance), text);
                    assertEquals("10", value("balance FROM account"));
                    continue;
                }
                service.locked(() -> ++account.balance);
                assertEquals(change.equals("balance") ? "101" : Integer.toString(deposit + 1),
                    value("balance FROM account"), text);
                assertTrue(change.equals("balance") || value("concat(account.note, card.note, "
                    + "(SELECT max(tags) FROM account_tags)) FROM account, card").contains(text));
            }
        }
    }

    @Test
    void theCallersReferencesStayAttached() {
        Account account = manager.find(Account.class, 1L);
        Address address = account.address;
        Set<String> tags = account.tags;
        List<Card> cards = account.cards;
        assertEquals(Set.of(), tags);
        other.update("UPDATE account SET street = 'b'");
        other.update("INSERT INTO account_tags VALUES (1, 'b')");
        service.locked(() -> tags.add(address.city = "c"));
        assertEquals("bc", value("concat(street, city) FROM account"));
        assertEquals("2", value("count(*) FROM account_tags"));
        Card card = cards.get(0);
        other.update("UPDATE card SET version = 5, note = 'a'");
        service.locked(() -> card.note += "b");
        assertEquals("ab6", value("concat(note, version) FROM card"));
        other.update("DELETE FROM card");
        assertThrows(OptimisticLockingFailureException.class,
            () -> service.locked(() -> card.note = "lost"));
    }

    @Test
    void aFilteredCollectionIsNotWidened() {
        other.update("INSERT INTO card (id, account_id) VALUES (2, 1)");
        manager.createQuery("FROM account a JOIN FETCH a.cards c WHERE c.id = 1", Account.class)
            .getResultList();
        assertThrows(OptimisticLockingFailureException.class, () -> service.locked(() -> 1));
    }

    @Test
    void entitiesWithAnIdClassAreUpdated() {
        other.update("INSERT INTO seat (coach, place, bookings) VALUES (1, 1, 0), (1, 2, 0)");
        List<Seat> seats = manager.createQuery("FROM seat", Seat.class).getResultList();
        other.update("UPDATE seat SET bookings = 10 * place");
        service.locked(() -> seats.stream().map(seat -> ++seat.bookings).toList());
        assertEquals("2", value("count(*) FROM seat WHERE bookings = 10 * place + 1"));
    }

    @Test
    void roundedNanosecondsAreNotAConflict() {
        Account account = manager.find(Account.class, 1L);
        service.locked(() -> account.updated = LocalDateTime.of(2027, 1, 1, 0, 0, 0, 123_456_789));
        account.updated = account.updated.plusYears(1);
        service.locked(() -> ++account.balance);
        assertEquals("2028", value("extract(year FROM updated) FROM account"));
    }

    @Test
    void theOrderOfABagIsNotAConflict() {
        Account account = manager.find(Account.class, 1L);
        assertEquals(1, account.cards.size());
        for (long id : List.of(2, 3)) {
            Card card = new Card();
            card.id = id;
            card.account = account;
            account.cards.add(0, card);
            service.locked(() -> ++account.balance);
        }
        assertEquals("3", value("count(*) FROM card"));
    }

    @Test
    void theResultOfANativeQueryNeedsNoTable() {
        other.execute("DROP TABLE report");
        Report report = (Report) manager
            .createNativeQuery("SELECT 1 AS id, 5 AS total", Report.class).getSingleResult();
        Account account = manager.find(Account.class, 1L);
        other.update("UPDATE account SET balance = 10");
        service.locked(() -> account.balance += report.total);
        assertEquals("15", value("balance FROM account"));
    }

    private String value(String query) {
        return other.queryForObject("SELECT " + query, String.class);
    }
}
