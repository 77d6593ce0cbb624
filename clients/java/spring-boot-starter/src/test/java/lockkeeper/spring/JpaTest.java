package lockkeeper.spring;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import jakarta.persistence.CascadeType;
import jakarta.persistence.Column;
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
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.TreeMap;
import java.util.UUID;
import java.util.function.Supplier;
import javax.sql.DataSource;
import org.hibernate.Hibernate;
import org.hibernate.Session;
import org.hibernate.annotations.Filter;
import org.hibernate.annotations.FilterDef;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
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
    @FilterDef(name = "visible")
    static class Account {
        @Id
        long id;
        long balance;
        String note;
        @OneToMany(mappedBy = "account", cascade = CascadeType.ALL)
        @Filter(name = "visible", condition = "id < 2")
        List<Card> cards;
        @ElementCollection
        Set<String> tags;
        Address address;
    }

    @Embeddable
    static class Address {
        String city;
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
                Card.class.getName(), Seat.class.getName()));
            factory.setJpaPropertyMap(Map.of("hibernate.hbm2ddl.auto", "create"));
            return factory;
        }

        @Bean
        JpaTransactionManager jpa(EntityManagerFactory factory) {
            return new JpaTransactionManager(factory);
        }
    }

    static class Service {
        @WithLock(value = "account", entities = Entities.REFRESH)
        @Transactional("jpa")
        public <T> T locked(Supplier<T> work) {
            return work.get();
        }

        @WithLock(value = "account", entities = Entities.DETACH)
        @Transactional("jpa")
        public <T> T detaching(Object argument, Supplier<T> work) {
            return work.get();
        }

        @WithLock(value = "account", entities = Entities.REFRESH)
        public void refreshing(Object argument) { }

        @WithLock("account")
        public <T> T byDefault(Supplier<T> work) {
            return work.get();
        }
    }

    @BeforeEach
    void openContext() {
        var context = start(List.of(Persistence.class, Service.class));
        service = context.getBean(Service.class);
        factory = context.getBean(EntityManagerFactory.class);
        other = new JdbcTemplate(context.getBean(DataSource.class));
        other.update("INSERT INTO account (id, balance, city) VALUES (1, 0, 'a')");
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
    void aRefreshShowsThePreviousCommit() {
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
        other.update("UPDATE card SET version = 5, note = 'a'");
        Card card = account.cards.get(0);
        service.locked(() -> card.note += "b");
        assertEquals("ab6", value("concat(note, version) FROM card WHERE id = " + card.id));
    }

    @Test
    void aRefreshReachesAnEntityBehindAProxy() {
        Account account = manager.getReference(Account.class, 1L);
        Account loaded = (Account) Hibernate.unproxy(account);
        other.update("UPDATE account SET balance = 10");
        assertEquals(11, service.locked(() -> ++loaded.balance));
    }

    @Test
    void aRefreshKeepsTheSessionsFilters() {
        other.update("INSERT INTO card (id, account_id) VALUES (2, 1)");
        manager.unwrap(Session.class).enableFilter("visible");
        Account account = manager.find(Account.class, 1L);
        assertEquals(1, account.cards.size());
        assertEquals(1, service.locked(() -> account.cards.size()));
    }

    @Test
    void aDeletedRowFailsTheCall() {
        Card card = manager.find(Card.class, 1L);
        other.update("DELETE FROM card");
        assertThrows(OptimisticLockingFailureException.class,
            () -> service.locked(() -> card.note = "lost"));
    }

    @ParameterizedTest
    @ValueSource(strings = {"attribute", "child", "element", "new child"})
    void anUnsavedChangeFailsTheCallAndIsKept(String change) {
        Account account = manager.find(Account.class, 1L);
        switch (change) {
            case "attribute" -> account.note = "a";
            case "child" -> account.cards.get(0).note = "a";
            case "element" -> account.tags.add("a");
            default -> {
                Card card = new Card();
                card.id = 2;
                card.note = "a";
                card.account = account;
                account.cards.add(card);
            }
        }
        assertMessage("unsaved changes", () -> service.locked(() -> 1));
        assertMessage("unsaved changes", () -> service.detaching(1, () -> 1));
        manager.getTransaction().begin();
        manager.getTransaction().commit();
        assertEquals("a", value("concat(note, (SELECT max(note) FROM card), "
            + "(SELECT max(tags) FROM account_tags)) FROM account"));
    }

    @Test
    void detachingReadsAgainAndRefusesEntityArguments() {
        Account account = manager.find(Account.class, 1L);
        other.update("UPDATE account SET balance = 10");
        for (Object argument : List.of(account, List.of(account), Map.of(1, account))) {
            assertMessage("Pass its ID", () -> service.detaching(argument, () -> 1));
        }
        service.detaching(null, () -> ++manager.find(Account.class, 1L).balance);
        assertEquals("11", value("balance FROM account"));
    }

    @Test
    void anArgumentThatARefreshWouldReplaceIsRefused() {
        Account account = manager.find(Account.class, 1L);
        for (Object part : List.of(account.address, account.cards, List.of(account.tags))) {
            assertMessage("the entity that it belongs to", () -> service.refreshing(part));
        }
        service.refreshing(List.of(account, new Address(), new ArrayList<>(account.cards)));
    }

    @Test
    void thePropertyDecidesForOtherMethods() {
        Account account = manager.find(Account.class, 1L);
        other.update("UPDATE account SET balance = 10");
        assertMessage("lockkeeper.entities=refresh", () -> service.byDefault(() -> 1));
        Map<String, Long> balances = new TreeMap<>(Map.of("keep", 0L, "refresh", 10L));
        balances.forEach((choice, balance) -> assertEquals(balance,
            start(List.of(Service.class), "lockkeeper.entities=" + choice).getBean(Service.class)
                .byDefault(() -> account.balance)));
    }

    @Test
    void entitiesWithAnIdClassAreUpdated() {
        other.update("INSERT INTO seat (coach, place, bookings) VALUES (1, 1, 0), (1, 2, 0)");
        List<Seat> seats = manager.createQuery("FROM seat", Seat.class).getResultList();
        other.update("UPDATE seat SET bookings = 10 * place");
        service.locked(() -> seats.stream().map(seat -> ++seat.bookings).toList());
        assertEquals("2", value("count(*) FROM seat WHERE bookings = 10 * place + 1"));
    }

    private String value(String query) {
        return other.queryForObject("SELECT " + query, String.class);
    }
}
