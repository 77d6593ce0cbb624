package bank;

import jakarta.persistence.Entity;
import jakarta.persistence.Id;
import jakarta.persistence.Lob;
import java.time.Instant;
import java.util.concurrent.TimeUnit;
import javax.sql.DataSource;
import lockkeeper.spring.CurrentLock;
import lockkeeper.spring.RunOnce;
import lockkeeper.spring.WithLock;
import net.javacrumbs.shedlock.core.LockProvider;
import net.javacrumbs.shedlock.provider.jdbctemplate.JdbcTemplateLockProvider;
import net.javacrumbs.shedlock.spring.annotation.EnableSchedulerLock;
import net.javacrumbs.shedlock.spring.annotation.SchedulerLock;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Profile;
import org.springframework.data.jpa.repository.JpaRepository;
import org.springframework.data.jpa.repository.config.EnableJpaRepositories;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.scheduling.annotation.EnableScheduling;
import org.springframework.scheduling.annotation.Scheduled;
import org.springframework.stereotype.Component;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RestController;

/** A web application with Boot's default settings, and the same periodic jobs on two libraries. */
@SpringBootApplication
@EnableJpaRepositories(considerNestedRepositories = true)
class Bank {
    public static void main(String[] arguments) {
        SpringApplication.run(Bank.class, arguments);
    }

    @Entity(name = "account")
    static class Account {
        @Id
        long id;
        long balance;
    }

    interface Accounts extends JpaRepository<Account, Long> { }

    @Entity(name = "contract")
    static class Contract {
        @Id
        long id;
        @Lob
        String terms;
    }

    interface Contracts extends JpaRepository<Contract, Long> { }

    @Component
    static class Deposits {
        @Autowired
        Accounts accounts;

        @WithLock("account/#{#id}")
        @Transactional
        public void deposit(long id) {
            accounts.findById(id).orElseThrow().balance++;
        }
    }

    @RestController
    record Endpoint(Accounts accounts, Contracts contracts, Deposits deposits) {
        /** PostgreSQL reads a large object only in a transaction. */
        @PostMapping("/deposit-with-contract")
        String depositWithContract() {
            Contract contract = contracts.findById(1L).orElseThrow();
            deposit();
            return contract.terms;
        }

        @PostMapping("/deposit")
        void deposit() {
            deposits.deposit(accounts.findById(1L).orElseThrow().id);
        }
    }

    @Configuration
    @Profile("jobs")
    @EnableScheduling
    @EnableSchedulerLock(defaultLockAtMostFor = "30s")
    static class Scheduling {
        @Bean
        LockProvider shedLock(DataSource source) {
            return new JdbcTemplateLockProvider(source);
        }
    }

    @Component
    static class Jobs {
        @Autowired
        JdbcTemplate jdbc;

        @Scheduled(fixedRate = 5000)
        @SchedulerLock(name = "shedlock", lockAtLeastFor = "4900ms")
        public void shedLock() {
            record("shedlock", Instant.now());
        }

        @Scheduled(fixedRateString = "${period:5}", timeUnit = TimeUnit.SECONDS)
        @RunOnce("rate")
        public void rate() {
            record("rate", CurrentLock.scheduledAt());
        }

        @Scheduled(fixedDelayString = "${period:5}", timeUnit = TimeUnit.SECONDS)
        @RunOnce("delay")
        public void delay() {
            record("delay", CurrentLock.scheduledAt());
        }

        @Scheduled(cron = "*/${period:5} * * * * *")
        @RunOnce("cron")
        public void cron() {
            record("cron", CurrentLock.scheduledAt());
        }

        private void record(String job, Instant time) {
            jdbc.update("INSERT INTO runs VALUES (?, ?, now())", job, time.toEpochMilli());
        }
    }
}
